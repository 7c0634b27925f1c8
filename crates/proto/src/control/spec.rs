//! What a caller says about a program that is to start.

use super::{Limits, RunOptions};
use crate::register::Restart;
use serde::{Deserialize, Serialize};

/// A program to start, and its surroundings.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct RunSpec {
    /// The program and its arguments; not empty. The program is looked up in the `PATH` of `env`.
    pub argv: Vec<Vec<u8>>,
    /// The whole environment, as `KEY=VALUE`.
    pub env: Vec<Vec<u8>>,
    /// The path in the nest.
    pub cwd: Vec<u8>,
    /// The file mode creation mask, see umask(2).
    pub umask: u32,
    /// Write the output to a log, and read the input from `/dev/null` unless it has a terminal.
    pub detach: bool,
    /// The size of a new pseudo-terminal, which becomes the program's controlling terminal. `None` for pipes.
    pub tty: Option<WindowSize>,
    /// Where it starts.
    #[serde(default)]
    pub placement: Placement,
    /// The most that it may use on each node.
    #[serde(default)]
    pub limits: Limits,
    /// What is to be remembered of it.
    #[serde(default)]
    pub labels: Labels,
    /// Whether it has the files of the node that is asked, wherever it starts.
    #[serde(default)]
    pub takes_files: bool,
    /// The absolute paths of the directories that move with it.
    #[serde(default)]
    pub volumes: Vec<String>,
    /// Makes it a service.
    #[serde(default)]
    pub restart: Option<Restart>,
    /// Where it has its files and namespaces, in place of the nest.
    #[serde(default)]
    pub container: Option<crate::containers::Container>,
    /// What release 0.2.0 lacks.
    #[serde(default)]
    pub options: RunOptions,
}

/// Where a new program starts.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Placement {
    /// On the node that is asked.
    #[default]
    Here,
    /// On the least loaded node if the cluster balances itself and the files follow, else on the node that is asked.
    Automatic,
    /// On the least loaded of these nodes, by their names; of all nodes if there are none.
    Best(Vec<String>),
    /// On a node that keeps [`RunOptions::stop_signal`]. The register has this for such a service, because release 0.2.0 then
    /// fails to start it, and names this variant.
    NeedsStopSignal,
}

/// What a user has said about a program when he started it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Labels {
    /// A name for it, which commands take in place of its PID.
    #[serde(default)]
    pub name: Option<String>,
    /// It moves only by command.
    #[serde(default)]
    pub stays: bool,
    /// The group of programs that should run on different nodes.
    #[serde(default)]
    pub apart: Option<String>,
}

/// Rows and columns of a terminal.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct WindowSize {
    /// Rows.
    pub rows: u16,
    /// Columns.
    pub cols: u16,
}
