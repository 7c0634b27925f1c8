//! `dunlin lab` creates and removes a whole cluster on this machine.

use crate::Target;
use crate::exit::{self, Failed, NO_PROGRAM, NOT_EXECUTABLE, Outcome};
use crate::limits::cpu_percent;
use clap::{Args, Subcommand};
use dunlin_lab::status::LabStatus;
use dunlin_lab::up::Files;
use dunlin_lab::{LabError, Layout, Options};
use dunlin_peers::config::parse_size;
use std::ffi::OsString;
use std::fmt::Write as _;
use std::io;
use std::path::PathBuf;

/// The `lab` command.
#[derive(Debug, Args)]
pub struct LabArgs {
    #[command(subcommand)]
    command: LabCommand,
    /// The lab's name; labs of different names run side by side [default: lab]
    #[arg(long, global = true, value_name = "NAME")]
    name: Option<String>,
}

#[derive(Debug, Subcommand)]
enum LabCommand {
    /// Create nodes n1..nN, joined by a link, and return when all are ready
    ///
    /// A host called `client` is outside the cluster. It has a link of its own to the gateway.
    ///
    /// Each node is a network namespace with its own daemon, processes, IPC and clocks. All nodes see the machine's
    /// files, unless --own-files is given.
    Up {
        /// The number of nodes
        #[arg(long, default_value_t = 3, value_name = "N")]
        nodes: u16,
        /// The PID modulus M: the node with slot s gives out PIDs that leave s when divided by M
        #[arg(long, default_value_t = 64, value_name = "M")]
        modulus: u16,
        /// Give out only PIDs below this one (for tests that need to reach the last PID soon)
        #[arg(long, value_name = "PID")]
        pid_limit: Option<i32>,
        /// The node that connects programs with the outside host. Of several, separated by commas, the first living one does
        #[arg(long, default_value = "n1", value_name = "NODE")]
        gateway: String,
        /// Give each node one network device, on a link that `client` shares, and the network of `dunlin cluster init`;
        /// --gateway '' leaves out the outside address
        #[arg(long)]
        single_device: bool,
        /// Let programs' packets cross the link unencrypted, as they do anyway if this kernel has no WireGuard
        #[arg(long)]
        trusted_link: bool,
        /// Give these nodes a plain tmpfs as /dev/shm, as a kernel before 6.9 does
        #[arg(long, value_name = "NODES", value_delimiter = ',')]
        native_shm: Vec<String>,
        /// Let the programs of each node use only so much CPU time together: 0.5 is half a CPU
        #[arg(long, value_name = "N", value_parser = cpu_percent)]
        cpus: Option<u32>,
        /// Let them use only so much memory together, such as 512M or 2G
        #[arg(long, value_name = "SIZE", value_parser = parse_size)]
        memory: Option<u64>,
        /// Give each node a root file system of its own, as separate machines have: a copy of this machine's, on a
        /// disk that keeps over `lab off` what was synced
        #[arg(long)]
        own_files: bool,
        /// With --own-files: the size of each node's disk, which is a sparse file [default: 16G; memory, with a warning, on
        /// a machine without mke2fs or loop devices]
        #[arg(long, value_name = "SIZE", value_parser = parse_size, requires = "own_files")]
        disk: Option<u64>,
        /// With --own-files: a directory that all nodes share; may be repeated
        #[arg(long, value_name = "DIR", requires = "own_files")]
        shared: Vec<PathBuf>,
        /// Let the link of each node carry only so much in each direction, such as 1gbit or 100mbit
        #[arg(long, value_name = "RATE", value_parser = rate)]
        rate: Option<u64>,
    },
    /// Kill all processes of the lab and remove it; may be repeated
    Down,
    /// Switch a node off, as if it lost its power: its programs end, and what it kept in memory is gone
    ///
    /// A node with its own files keeps what was synced. Give `sync` first to keep all.
    Off {
        /// The node
        #[arg(value_name = "NODE")]
        on: String,
    },
    /// Switch a node on again
    On {
        /// The node
        #[arg(value_name = "NODE")]
        on: String,
    },
    /// Cut the link between a node and the others; its programs run on
    Cut {
        /// The node
        #[arg(value_name = "NODE")]
        on: String,
    },
    /// Restore the link of a node
    Join {
        /// The node
        #[arg(value_name = "NODE")]
        on: String,
    },
    /// Show the state of every node
    Status {
        /// As JSON: name, modulus, ready, gateway, outside_address, outside_address6, inside_address, inside_address6,
        /// nodes [{name, slot, address, outside_address, ready, problem, daemon_pid, init_pid, processes, peers {node:
        /// seen}}]
        #[arg(long)]
        json: bool,
    },
    /// Run a command in the network of a node, or of the host outside the cluster; everything else is this machine's
    Exec {
        /// The node, or `client`
        #[arg(value_name = "NODE")]
        on: String,
        /// The command
        #[arg(trailing_var_arg = true, required = true, value_name = "CMD")]
        command: Vec<OsString>,
    },
}

/// Parses a rate as tc(8) spells it. Returns bits per second.
fn rate(text: &str) -> Result<u64, String> {
    let text = text.to_ascii_lowercase();
    let units = [("gbit", 1e9), ("mbit", 1e6), ("kbit", 1e3), ("bit", 1.0)];
    let bits = units
        .into_iter()
        .find_map(|(unit, bits)| Some(text.strip_suffix(unit)?.parse::<f64>().ok()? * bits));
    match bits {
        Some(bits) if (1e6..=1e12).contains(&bits) => Ok(bits.round() as u64),
        _ => Err("a rate is between 1mbit and 1000gbit, such as 1gbit or 2.5gbit".into()),
    }
}

/// Runs a `lab` command.
pub fn main(args: LabArgs, target: &Target) -> Outcome {
    let layout = match &args.name {
        Some(name) => Layout::new(name.parse()?),
        None => target.layout()?,
    };
    match args.command {
        LabCommand::Up {
            nodes,
            modulus,
            pid_limit,
            gateway,
            single_device,
            trusted_link,
            native_shm,
            cpus,
            memory,
            own_files,
            disk,
            shared,
            rate,
        } => {
            let program = own_program()?;
            let options = Options {
                nodes,
                modulus,
                pid_limit,
                gateway,
                single_device,
                trusted_link,
                native_shm,
                files: if own_files { Files::Own(shared) } else { Files::Shared },
                disk_bytes: disk,
                cpu_percent: cpus,
                memory_bytes: memory,
                rate_bits: rate,
                program,
            };
            let record = dunlin_lab::up::up(&layout, &options)?;
            let names: Vec<&str> = record.nodes.iter().map(|n| n.name.as_str()).collect();
            exit::say(&format!("lab {} is up: {}", layout.name, names.join(", ")));
            if !record.gateway.is_empty() {
                let (four, six) = layout.outside();
                exit::say(&format!("client reaches it at {four} and {six}, by {}", record.gateway));
            }
            if single_device {
                exit::say(&format!(
                    "client reaches it at the address of each node, such as {}",
                    layout.address(1)
                ));
            }
            Ok(0)
        }
        LabCommand::Down => {
            let there = dunlin_lab::down::down(&layout)?;
            exit::say(&format!(
                "lab {} {}",
                layout.name,
                if there { "is down" } else { "was not up" }
            ));
            Ok(0)
        }
        LabCommand::Off { on } => told(&on, "is off", dunlin_lab::faults::off(&layout, &on)),
        LabCommand::On { on } => told(&on, "is on", dunlin_lab::faults::on(&layout, &own_program()?, &on)),
        LabCommand::Cut { on } => told(&on, "is cut off", dunlin_lab::faults::cut(&layout, &on)),
        LabCommand::Join { on } => told(&on, "is linked", dunlin_lab::faults::join(&layout, &on)),
        LabCommand::Status { json } => {
            let status = dunlin_lab::status::status(&layout)?;
            if json {
                exit::print_json(&status)
            } else {
                exit::print(&table(&status))
            }?;
            Ok(if status.ready { 0 } else { exit::FAILED })
        }
        LabCommand::Exec { on, command } => exec(&layout, &on, &command).map_err(Failed::into_program_failure),
    }
}

pub fn own_program() -> Result<PathBuf, Failed> {
    std::env::current_exe().map_err(|e| Failed::new(exit::FAILED, format!("finding the dunlin binary: {e}")))
}

fn told(node: &str, what: &str, done: Result<(), LabError>) -> Outcome {
    done?;
    exit::say(&format!("node {node} {what}"));
    Ok(0)
}

fn exec(layout: &Layout, node: &str, command: &[OsString]) -> Outcome {
    let error = dunlin_lab::exec::exec(layout, node, command)?;
    let code = match error.kind() {
        io::ErrorKind::NotFound => NO_PROGRAM,
        _ => NOT_EXECUTABLE,
    };
    Err(Failed::new(code, format!("{}: {error}", command[0].display())))
}

fn table(status: &LabStatus) -> String {
    let dash = || "-".to_owned();
    let reached = match status.gateway.is_empty() {
        true => "the address of each node".to_owned(),
        false => format!("{} by {}", status.outside_address, status.gateway),
    };
    let mut text = format!(
        "lab {}, modulus {}; client reaches it at {reached}; inside address {}\n",
        status.name, status.modulus, status.inside_address
    );
    writeln!(
        text,
        "{:<6} {:>4} {:<15} {:>8} {:>8} {:>5} STATE",
        "NODE", "SLOT", "ADDRESS", "DAEMON", "INIT", "PROCS"
    )
    .expect("strings grow");
    for node in &status.nodes {
        writeln!(
            text,
            "{:<6} {:>4} {:<15} {:>8} {:>8} {:>5} {}",
            node.name,
            node.slot,
            node.address.to_string(),
            node.daemon_pid.map_or_else(dash, |p| p.to_string()),
            node.init_pid.map_or_else(dash, |p| p.to_string()),
            node.processes.map_or_else(dash, |p| p.to_string()),
            node.problem.as_deref().unwrap_or("ready"),
        )
        .expect("strings grow");
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_are_parsed() {
        assert_eq!((cpu_percent("0.1"), cpu_percent("2")), (Ok(10), Ok(200)));
        assert!(cpu_percent("0").is_err() && cpu_percent("many").is_err());
        assert_eq!((rate("2.5Gbit"), rate("100mbit")), (Ok(2_500_000_000), Ok(100_000_000)));
        assert!(["1g", "1000", "0gbit", "nangbit"].iter().all(|bad| rate(bad).is_err()));
    }
}
