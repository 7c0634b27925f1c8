//! `dunlin gateway` shows which node has which socket, according to the gateway's table, and sets the outside address.

use crate::exit::{self, Outcome};
use crate::output::{self, Reader};
use crate::table::{self, Column};
use crate::text::bytes;
use crate::{Target, terminal};
use clap::Subcommand;
use dunlin_proto::control::{GatewayRow, OutsideRequest, Reply, Request};
use serde::Serialize;
use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::thread;
use std::time::Duration;

/// How often `--watch` reads the table.
const LOOK_EVERY: Duration = Duration::from_millis(250);

/// The commands that change the outside address.
#[derive(Debug, Subcommand)]
pub enum GatewayCommand {
    /// Give the cluster an outside address, which moves to another node when its gateway dies
    ///
    /// Every server in a nest becomes reachable at it, and programs reach the world from it. It takes effect on all nodes at
    /// once, and replaces `gateway`, `outside` and `outside_device` of their configurations.
    Set {
        /// A free address of the nodes' network, or one of IPv4 and one of IPv6
        #[arg(value_name = "ADDRESS", required = true, num_args = 1..=2)]
        addresses: Vec<IpAddr>,
        /// The nodes that may be the gateway, separated by commas; the first living one is [default: all]
        #[arg(long, value_name = "NODES", value_delimiter = ',')]
        nodes: Vec<String>,
        /// Their network device to the world [default: the one that leads to the address]
        #[arg(long, value_name = "DEVICE")]
        device: Option<String>,
        /// A program of root that each new gateway runs with the addresses as arguments, where ARP does not move them
        ///
        /// In a cloud, it asks the provider to route the addresses to its machine. It has 60 s, and is repeated if it fails.
        #[arg(long, value_name = "PATH")]
        hook: Option<String>,
    },
    /// Take the outside address away; connections that use it break
    Unset,
}

/// Sets the outside address, or takes it away.
pub fn change(command: GatewayCommand, target: &Target) -> Outcome {
    let wanted = match command {
        GatewayCommand::Set {
            addresses,
            nodes,
            device,
            hook,
        } => OutsideRequest {
            addresses,
            gateways: nodes,
            device,
            hook,
        },
        GatewayCommand::Unset => OutsideRequest::default(),
    };
    match target.ask(&Request::SetOutside(wanted))? {
        Reply::Gateway { node, outside, .. } => exit::say(&format!(
            "every server in a nest is reachable at {}; the gateway is {node}",
            outside.join(" and ")
        )),
        Reply::Done => exit::say("the cluster has no outside address"),
        other => return Err(exit::unexpected(other)),
    }
    Ok(0)
}

/// The output of `--json`. Scripts rely on the names.
#[derive(Debug, Serialize)]
struct Json<'a> {
    gateway: &'a str,
    outside: &'a [String],
    entries: Vec<JsonRow<'a>>,
}

#[derive(Debug, Serialize)]
struct JsonRow<'a> {
    proto: &'a str,
    ip: u8,
    port: u16,
    peer: Option<&'a str>,
    node: &'a str,
    action: &'static str,
    learned: bool,
    epoch: u64,
    packets: u64,
    bytes: u64,
    idle_ms: Option<u64>,
}

/// One line of `--watch --json`.
#[derive(Debug, Serialize)]
struct JsonChange<'a> {
    change: &'static str,
    entry: JsonRow<'a>,
}

/// What identifies an entry: protocol, IP version, port and peer.
type Key = (String, u8, u16, Option<String>);

/// Shows the gateway's table. With `watch`, goes on to show its changes until it is interrupted.
pub fn gateway(json: bool, watch: bool, target: &Target) -> Outcome {
    let (node, outside, mut rows) = ask(target)?;
    if json && !watch {
        let entries = rows.iter().map(json_row).collect();
        return exit::print_json(&Json {
            gateway: &node,
            outside: &outside,
            entries,
        });
    }
    if !watch {
        exit::say(&match outside.is_empty() {
            true => format!("the table of {node}; the cluster has no outside address"),
            false => format!("gateway {node}, outside address {}", outside.join(", ")),
        });
        let width = terminal::size(io::stdout()).map(|size| usize::from(size.cols));
        return exit::print(&table::aligned(&COLUMNS, rows.iter().map(cells), width));
    }
    let mut before = BTreeMap::new();
    loop {
        let now: BTreeMap<Key, GatewayRow> = rows.into_iter().map(|row| (key(&row), row)).collect();
        let lines = changes(&before, &now, json);
        if !lines.is_empty() && output::write(1, lines.as_bytes())? == Reader::Closed {
            return Ok(0);
        }
        before = now;
        thread::sleep(LOOK_EVERY);
        (_, _, rows) = ask(target)?;
    }
}

fn ask(target: &Target) -> Result<(String, Vec<String>, Vec<GatewayRow>), exit::Failed> {
    match target.ask(&Request::Gateway)? {
        Reply::Gateway { node, outside, rows } => Ok((node, outside, rows)),
        other => Err(exit::unexpected(other)),
    }
}

fn key(row: &GatewayRow) -> Key {
    (row.proto.clone(), row.ip, row.port, row.peer.clone())
}

/// Lists the added, changed and removed entries, one on each line. Changed counters do not count.
fn changes(before: &BTreeMap<Key, GatewayRow>, now: &BTreeMap<Key, GatewayRow>, json: bool) -> String {
    let mut text = String::new();
    let mut tell = |sign: char, change: &'static str, row: &GatewayRow| {
        if json {
            let entry = json_row(row);
            text.push_str(&exit::json_line(&JsonChange { change, entry }));
        } else {
            let [proto, port, peer, node, action, ..] = cells(row);
            text.push_str(&format!("{sign} {proto} {port} {peer} {node} {action}\n"));
        }
    };
    for (key, row) in now {
        match before.get(key) {
            None => tell('+', "added", row),
            Some(old) if (&old.node, old.held) != (&row.node, row.held) => tell('~', "changed", row),
            Some(_) => {}
        }
    }
    for (_, row) in before.iter().filter(|(key, _)| !now.contains_key(*key)) {
        tell('-', "removed", row);
    }
    text
}

fn action(row: &GatewayRow) -> &'static str {
    if row.held { "hold" } else { "forward" }
}

fn json_row(row: &GatewayRow) -> JsonRow<'_> {
    JsonRow {
        proto: &row.proto,
        ip: row.ip,
        port: row.port,
        peer: row.peer.as_deref(),
        node: &row.node,
        action: action(row),
        learned: row.learned,
        epoch: row.epoch,
        packets: row.packets,
        bytes: row.bytes,
        idle_ms: row.idle_ms,
    }
}

const COLUMNS: [Column; 8] = [
    Column::left("PROTO"),
    Column::right("PORT"),
    Column::left("PEER"),
    Column::left("NODE"),
    Column::left("ACTION"),
    Column::right("PACKETS"),
    Column::right("BYTES"),
    Column::right("IDLE"),
];

fn cells(row: &GatewayRow) -> [String; 8] {
    let six = if row.ip == 6 { "6" } else { "" };
    [
        format!("{}{six}", row.proto),
        row.port.to_string(),
        row.peer.clone().unwrap_or_else(|| "*".into()),
        row.node.clone(),
        action(row).into(),
        row.packets.to_string(),
        bytes(row.bytes),
        row.idle_ms
            .map_or_else(|| "-".into(), |ms| format!("{}.{}s", ms / 1000, ms % 1000 / 100)),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    fn row(node: &str, held: bool, packets: u64) -> GatewayRow {
        GatewayRow {
            proto: "tcp".into(),
            ip: 4,
            port: 6379,
            peer: None,
            node: node.into(),
            held,
            learned: false,
            epoch: 1,
            packets,
            bytes: 0,
            idle_ms: Some(1234),
        }
    }

    #[test]
    fn only_a_new_node_or_action_is_a_change() {
        let table = |row: GatewayRow| BTreeMap::from([(key(&row), row)]);
        let none = BTreeMap::new();
        let (at_one, counted) = (table(row("n1", false, 0)), table(row("n1", false, 9)));
        let (held, at_two) = (table(row("n1", true, 9)), table(row("n2", false, 9)));
        assert_eq!(changes(&none, &at_one, false), "+ tcp 6379 * n1 forward\n");
        assert_eq!(changes(&at_one, &counted, false), "");
        assert_eq!(changes(&counted, &held, false), "~ tcp 6379 * n1 hold\n");
        assert_eq!(changes(&held, &at_two, false), "~ tcp 6379 * n2 forward\n");
        assert_eq!(changes(&at_two, &none, false), "- tcp 6379 * n2 forward\n");
        let json = changes(&none, &at_one, true);
        assert!(
            json.starts_with(r#"{"change":"added","entry":{"proto":"tcp","ip":4,"port":6379,"#),
            "{json}"
        );
    }
}
