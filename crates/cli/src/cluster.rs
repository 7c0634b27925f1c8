//! Asks a daemon for the state of the whole cluster, for views that show it live.

use crate::Target;
use crate::exit::{self, Failed};
use crate::listing::{self, Program};
use dunlin_proto::control::{AbsentRow, NodeRow, ProcessRow, Reply, Request};
use dunlin_proto::load::Balancing;

/// The nodes and processes of a cluster.
#[derive(Debug, Clone)]
pub struct Cluster {
    pub nodes: Vec<NodeRow>,
    pub processes: Vec<ProcessRow>,
    /// The same processes, by their runs.
    pub programs: Vec<Program>,
    /// Nodes that did not answer. What runs there is missing.
    pub silent: Vec<String>,
    /// The members without a row in `nodes`, the silent ones too.
    pub absent: Vec<AbsentRow>,
    pub balancing: Balancing,
    pub volumes: Vec<crate::volumes::Copies>,
}

/// Reads the state of the cluster.
pub fn look(target: &Target) -> Result<Cluster, Failed> {
    let (nodes, silent, absent) = match target.ask(&Request::Nodes)? {
        Reply::Nodes { rows, silent, absent } => (rows, silent, absent),
        other => return Err(exit::unexpected(other)),
    };
    let request = Request::Ps {
        local: false,
        load: true,
    };
    let processes = match target.ask(&request)? {
        Reply::Processes { rows, .. } => rows,
        other => return Err(exit::unexpected(other)),
    };
    let balancing = match target.ask(&Request::Balance { set: None })? {
        Reply::Balancing { mode, .. } => mode,
        _ => Balancing::Off,
    };
    Ok(Cluster {
        volumes: crate::volumes::copies_of_all(target, &absent)?,
        nodes,
        programs: listing::group(listing::ask(target)?, &processes),
        processes,
        silent,
        absent,
        balancing,
    })
}
