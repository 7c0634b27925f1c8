//! Shows what the daemons have found out about the paths between the nests.

use super::{Row, Status};
use dunlin_lab::control::Connection;
use dunlin_peers::config::NodeConfig;
use dunlin_proto::control::{Reply, Request};
use std::path::Path;

/// A row for each path of this node that does not pass, or one for all. There is none if no daemon tells of a path.
pub fn rows(config: &Path) -> Vec<Row> {
    let Ok(config) = NodeConfig::load(config) else {
        return Vec::new();
    };
    let daemon = Connection::open(&config.state_dir.join("control.sock"));
    let Ok(Reply::Paths(mut paths)) = daemon.and_then(|mut daemon| daemon.ask(&Request::Paths)) else {
        return Vec::new();
    };
    paths.retain(|path| path.from == config.name || path.to == config.name);
    let row = |status, found, hint| Row {
        name: "paths between nests".into(),
        status,
        found,
        purpose: "packets reach a socket on whichever node it is",
        consequence: match status {
            Status::Ok => "",
            Status::Note | Status::Missing => "connections stall when their program is on the other node",
        },
        hint,
    };
    let failures = paths.iter().filter_map(|path| path.failure.clone());
    let failed = failures.map(|failure| row(Status::Missing, failure.message, failure.hint.unwrap_or_default()));
    let mut rows: Vec<Row> = failed.collect();
    if rows.is_empty() && !paths.is_empty() {
        let tunnels = paths.iter().filter(|path| path.is_tunnel).count();
        let found = match config.network.is_some_and(|network| network.trusted_link) {
            true => format!("all {} pass unencrypted, {tunnels} of them by a tunnel", paths.len()),
            false => format!("all {} pass, encrypted by WireGuard", paths.len()),
        };
        rows.push(row(Status::Ok, found, String::new()));
    }
    rows
}
