//! The stacks of `dunlin compose`.

use crate::networks::Links;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// What the register says of a project, so that each node can list and remove it without its file.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Project {
    /// By their names in the file.
    #[serde(default)]
    pub services: BTreeMap<String, ProjectService>,
    /// The paths of the named volumes that `down --volumes` deletes.
    #[serde(default)]
    pub volumes: BTreeSet<String>,
    /// Whether its volumes have two copies.
    #[serde(default)]
    pub is_mirrored: bool,
}

/// One service of a project.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProjectService {
    /// The name of its program.
    pub program: String,
    /// Its networks. It has none if it uses the cluster's, or if its project is down.
    #[serde(default)]
    pub links: Links,
    /// The services that start before it, and stop after it.
    #[serde(default)]
    pub dependencies: BTreeSet<String>,
}

/// What `dunlin compose` asks for.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ProjectRequest {
    /// Changes nothing.
    List,
    /// Enters the project with this name, and gives its services their addresses. `None` forgets it.
    Set(String, Option<Project>),
}
