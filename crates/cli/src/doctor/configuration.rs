//! Checks a node's configuration: the file, the cluster's view of the node, and what is not in effect yet.

use super::{Row, Status};
use dunlin_node::daemon::{applied, review};
use dunlin_peers::config::{ConfigFile, Finding};
use dunlin_peers::members::MembersError;
use dunlin_proto::problem::Problem;
use std::io;
use std::net::UdpSocket;
use std::path::Path;

const FILE: (&str, &str) = ("configuration", "what the daemon is told");
const CLUSTER: (&str, &str) = ("membership", "the nodes know each other by name, slot, address and key");
const MOUNTS: (&str, &str) = ("shared", "programs find their files on every node");
const NO_START: &str = "the daemon does not start";

/// One row for each finding, or one that says that there is none.
pub fn rows(path: &Path) -> Vec<Row> {
    let file = match ConfigFile::load(path) {
        Ok(file) => file,
        Err(error) => {
            let missing = |Problem { what, hint }| {
                let hint = hint.unwrap_or_else(|| "correct the file".into());
                row(FILE, Status::Missing, what, NO_START, hint)
            };
            return error.problems().into_iter().map(missing).collect();
        }
    };
    let config = &file.config;
    let mut findings = review::of_file(&file);
    findings.extend(applied::awaiting_reboot(&file));
    findings.extend(applied::awaiting_restart(&file));
    findings.sort_by_key(|finding| finding.line);
    let fine = format!("node {} of cluster {}", config.name, config.cluster);
    let mut rows = notes(FILE, findings, fine);
    if !config.shared.is_empty() {
        let fine = "no entry is on a file system that other nodes cannot have";
        rows.extend(notes(MOUNTS, review::of_mounts(&file), fine.into()));
    }
    let mut findings = review::of_cluster(&file).unwrap_or_else(|error| vec![no_member(&error)]);
    findings.extend(foreign_address(&file));
    rows.extend(notes(
        CLUSTER,
        findings,
        format!("slot {}, at {}", config.slot, config.listen),
    ));
    rows
}

fn no_member(error: &MembersError) -> Finding {
    let Problem { what, hint } = error.problem();
    Finding {
        line: None,
        what,
        consequence: NO_START,
        hint: hint.unwrap_or_else(|| "run as root: sudo dunlin doctor".into()),
    }
}

fn foreign_address(file: &ConfigFile) -> Option<Finding> {
    let mut address = file.config.listen;
    address.set_port(0);
    let error = UdpSocket::bind(address).err()?;
    let what = format!("this machine does not have the address {}", address.ip());
    let hint = "correct `listen`; `ip address` lists the addresses";
    (error.kind() == io::ErrorKind::AddrNotAvailable).then(|| file.finding("listen", what, NO_START, hint))
}

fn notes(check: (&str, &'static str), findings: Vec<Finding>, fine: String) -> Vec<Row> {
    if findings.is_empty() {
        return vec![row(check, Status::Ok, fine, "", String::new())];
    }
    let note = |finding: Finding| {
        row(
            check,
            Status::Note,
            finding.located(),
            finding.consequence,
            finding.hint,
        )
    };
    findings.into_iter().map(note).collect()
}

fn row(check: (&str, &'static str), status: Status, found: String, consequence: &'static str, hint: String) -> Row {
    Row {
        name: check.0.into(),
        status,
        found,
        purpose: check.1,
        consequence,
        hint,
    }
}
