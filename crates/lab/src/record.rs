//! The file in which `up` describes a lab's nodes and daemons. `status` and `exec` use it; `down` does not need it.

use crate::error::LabError;
use crate::layout::Layout;
use crate::processes::Identity;
use serde::{Deserialize, Serialize};
use std::fs;
use std::net::Ipv4Addr;

/// The description of one lab.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    /// The PID modulus of the cluster.
    pub modulus: u16,
    /// The lab's nodes, ordered by slot.
    pub nodes: Vec<NodeRecord>,
    /// The name of the gateway, or the names of those that may be it, separated by commas.
    pub gateway: String,
    /// Whether each node has one network device, on a link that the outside host shares.
    #[serde(default)]
    pub single_device: bool,
}

/// The description of one node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeRecord {
    /// `n1`, `n2` and so on.
    pub name: String,
    /// The number in its name.
    pub slot: u16,
    /// Its address on the bridge.
    pub address: Ipv4Addr,
    /// The daemon that `up` started. Another may run now.
    pub daemon: Option<Identity>,
}

impl Record {
    /// Writes the file completely or not at all.
    pub fn write(&self, layout: &Layout) -> Result<(), LabError> {
        let path = layout.dir().join("lab.json");
        let fresh = layout.dir().join("lab.json.new");
        let text = serde_json::to_string_pretty(self).expect("a record has only strings and numbers");
        fs::write(&fresh, text).map_err(LabError::io("write", &fresh))?;
        fs::rename(&fresh, &path).map_err(LabError::io("write", &path))
    }

    /// Reads the file. Fails with [`LabError::NoLab`] if there is none.
    pub fn read(layout: &Layout) -> Result<Record, LabError> {
        let path = layout.dir().join("lab.json");
        let text = fs::read_to_string(&path).map_err(|e| match e.kind() {
            std::io::ErrorKind::NotFound => LabError::NoLab {
                name: layout.name.to_string(),
            },
            _ => LabError::io("read", &path)(e),
        })?;
        serde_json::from_str(&text).map_err(|e| LabError::io("read", &path)(e.into()))
    }

    /// The nodes that may be the gateway.
    pub fn gateways(&self) -> Vec<&NodeRecord> {
        let is_named = |node: &&NodeRecord| self.gateway.split(',').any(|name| name == node.name);
        self.nodes.iter().filter(is_named).collect()
    }

    /// The node with this name.
    pub fn node(&self, layout: &Layout, name: &str) -> Result<&NodeRecord, LabError> {
        self.nodes
            .iter()
            .find(|n| n.name == name)
            .ok_or_else(|| LabError::NoNode {
                lab: layout.name.to_string(),
                node: name.into(),
                nodes: self
                    .nodes
                    .iter()
                    .map(|n| n.name.as_str())
                    .collect::<Vec<_>>()
                    .join(", "),
            })
    }
}
