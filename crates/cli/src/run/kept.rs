//! The options that a container keeps for each start: its networks, its names, its limits and its rights.

use crate::exit::{Failed, USAGE};
use clap::Args;
use dunlin_images::confinement::CAPABILITIES;
use dunlin_proto::containers::ContainerOptions;
use dunlin_proto::control::RunOptions;
use dunlin_proto::networks::{DEFAULT_NETWORK, Link, Links, is_host_name};
use std::collections::BTreeSet;
use std::net::IpAddr;

/// The names of getrlimit(2), in the order of their numbers.
const RESOURCES: [&str; 16] = [
    "cpu",
    "fsize",
    "data",
    "stack",
    "core",
    "rss",
    "nproc",
    "nofile",
    "memlock",
    "as",
    "locks",
    "sigpending",
    "msgqueue",
    "nice",
    "rtprio",
    "rttime",
];
/// What a container may have beside the default capabilities. The others would let it change what a move cannot carry.
const FURTHER_CAPABILITIES: [&str; 4] = ["CAP_AUDIT_WRITE", "CAP_IPC_LOCK", "CAP_NET_RAW", "CAP_SYS_NICE"];
const ALL: &str = "CAP_ALL";
/// The kernel's PID_MAX_LIMIT.
const MOST_TASKS: u32 = 1 << 22;

#[derive(Debug, Default, Args)]
pub struct KeptArgs {
    /// Put the container into this network (repeatable) [default: private]
    ///
    /// It reaches only the containers of its networks.
    /// The options are alias=NAME and internal. These names are special:
    /// - private: The network of all containers that name no other
    /// - host:    The cluster's addresses, at which all its ports are open
    /// - none:    It calls nobody
    #[arg(long, value_name = "NAME[:OPTIONS]", requires = "image", value_parser = network, verbatim_doc_comment)]
    network: Vec<Network>,
    /// Give the container this host name [default: its --name]
    #[arg(long, value_name = "NAME", requires = "image", value_parser = host_name)]
    hostname: Option<String>,
    /// Add a line to the container's /etc/hosts; `host-gateway` stands for its present machine (repeatable)
    #[arg(long, value_name = "NAME:ADDRESS", requires = "image", value_parser = host)]
    add_host: Vec<(String, Option<IpAddr>)>,
    /// Set a resource limit of the container, such as nofile=4096:8192; -1 is none (repeatable)
    #[arg(long, value_name = "NAME=SOFT[:HARD]", requires = "image", value_parser = ulimit)]
    ulimit: Vec<(u32, u64, u64)>,
    /// Limit the container's processes and threads; -1 is no limit [default: 2048]
    #[arg(long, value_name = "N", requires = "image", value_parser = tasks, allow_negative_numbers = true)]
    pids_limit: Option<u32>,
    /// Take this capability from the container, or ALL (repeatable)
    #[arg(long, value_name = "NAME", requires = "image", value_parser = capability)]
    cap_drop: Vec<String>,
    /// Give it one of the default capabilities again, or AUDIT_WRITE, IPC_LOCK, NET_RAW or SYS_NICE (repeatable)
    #[arg(long, value_name = "NAME", requires = "image", value_parser = added_capability)]
    cap_add: Vec<String>,
    /// Keep set-user-ID programs and file capabilities from giving the container further rights
    #[arg(long, requires = "image")]
    no_new_privileges: bool,
    /// Give the container's user this further group, by name or number (repeatable)
    #[arg(long, value_name = "GROUP", requires = "image")]
    group_add: Vec<String>,
    /// Change a setting of the container's private network, such as net.core.somaxconn=4096 (repeatable)
    #[arg(long, value_name = "KEY=VALUE", requires = "image", value_parser = sysctl)]
    sysctl: Vec<(String, String)>,
    /// Start the container's program below catatonit(1), which passes signals on and waits for orphans
    #[arg(long, requires = "image")]
    init: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Network {
    Host,
    Shared(String, Link),
}

fn network(text: &str) -> Result<Network, String> {
    let (name, options) = text.split_once(':').unwrap_or((text, ""));
    let mut link = Link::default();
    for option in options.split(',').filter(|option| !option.is_empty()) {
        match option.split_once('=') {
            Some(("alias", alias)) => drop(link.aliases.insert(host_name(alias)?)),
            None if option == "internal" => link.is_internal = true,
            _ => return Err(format!("{option:?} is neither alias=NAME nor internal")),
        }
    }
    Ok(match name {
        "host" | "none" | "container" if !options.is_empty() => return Err(format!("{name} takes no options")),
        "host" => Network::Host,
        "none" => {
            link.is_internal = true;
            Network::Shared(format!("none-{:016x}", dunlin_sys::random()), link)
        }
        "bridge" => Network::Shared(DEFAULT_NETWORK.into(), link),
        name => Network::Shared(host_name(name)?, link),
    })
}

fn host_name(text: &str) -> Result<String, String> {
    match is_host_name(text) {
        true => Ok(text.into()),
        false => Err(format!("{text:?} is no name of up to 253 letters, digits and _.-")),
    }
}

fn host(text: &str) -> Result<(String, Option<IpAddr>), String> {
    let (name, address) = text.split_once([':', '=']).ok_or("it needs a name and an address")?;
    let address = match address.trim_matches(['[', ']']) {
        "host-gateway" => None,
        address => Some(address.parse().map_err(|_| format!("{address:?} is no IP address"))?),
    };
    Ok((host_name(name)?, address))
}

fn ulimit(text: &str) -> Result<(u32, u64, u64), String> {
    let (name, values) = text.split_once('=').ok_or("it needs a name and a value")?;
    let number = RESOURCES.iter().position(|known| *known == name);
    let number = number.ok_or_else(|| format!("{name:?} is none of {}", RESOURCES.join(", ")))?;
    let value = |text: &str| match text {
        "-1" => Ok(u64::MAX),
        _ => text.parse().map_err(|_| format!("{text:?} is no number")),
    };
    let (soft, hard) = values.split_once(':').unwrap_or((values, values));
    match (value(soft)?, value(hard)?) {
        (soft, hard) if soft > hard => Err("the soft limit is above the hard one".into()),
        (soft, hard) => Ok((number as u32, soft, hard)),
    }
}

fn tasks(text: &str) -> Result<u32, String> {
    match text.parse::<i64>() {
        Ok(-1 | 0) => Ok(MOST_TASKS),
        Ok(count @ 1..) => Ok(count.min(MOST_TASKS.into()) as u32),
        Ok(_) | Err(_) => Err("it is a positive number, or -1".into()),
    }
}

fn capability(text: &str) -> Result<String, String> {
    let name = text.to_ascii_uppercase();
    let name = name.strip_prefix("CAP_").unwrap_or(&name);
    match name == "ALL" || rustix::thread::CapabilitySet::from_name(name).is_some() {
        true => Ok(format!("CAP_{name}")),
        false => Err(format!("there is no capability {text:?}")),
    }
}

fn added_capability(text: &str) -> Result<String, String> {
    let name = capability(text)?;
    match CAPABILITIES
        .iter()
        .chain(&FURTHER_CAPABILITIES)
        .any(|allowed| *allowed == name)
    {
        true => Ok(name),
        false => Err(format!("a container cannot have {name}")),
    }
}

fn sysctl(text: &str) -> Result<(String, String), String> {
    match text.split_once('=') {
        Some((key, value)) if key.starts_with("net.") && is_host_name(key) => Ok((key.into(), value.into())),
        _ => Err("only the settings below net. are a container's own".into()),
    }
}

impl KeptArgs {
    /// Takes the private network out of the `options` if the container is to have the cluster's.
    pub fn resolve(self, options: &mut RunOptions) -> Result<ContainerOptions, Failed> {
        if self.network.contains(&Network::Host) {
            let ports = options.published.take().unwrap_or_default();
            let conflicts = [
                (!ports.is_empty(), "-p"),
                (self.network.len() > 1, "a second --network"),
                (self.hostname.is_some(), "--hostname"),
                (!self.sysctl.is_empty(), "--sysctl"),
            ];
            if let Some((_, option)) = conflicts.into_iter().find(|(is_given, _)| *is_given) {
                let why = format!("{option} needs a private network, and --network host opens all ports");
                return Err(Failed::new(USAGE, format!("{why}\nhint: leave one of them out")));
            }
        }
        let mut links = Links::new();
        for network in self.network {
            if let Network::Shared(name, link) = network {
                links.insert(name, link);
            }
        }
        let is_closed = !links.is_empty() && links.values().all(|link| link.is_internal);
        // As with Docker, no client reaches a container that has only internal networks.
        options.published.iter_mut().filter(|_| is_closed).for_each(Vec::clear);
        let is_kept = |name: &String| !self.cap_drop.iter().any(|dropped| dropped == ALL || dropped == name);
        let kept = CAPABILITIES.into_iter().map(String::from).filter(is_kept);
        let capabilities = BTreeSet::from_iter(kept.chain(self.cap_add.iter().cloned()));
        Ok(ContainerOptions {
            links,
            host_name: self.hostname,
            hosts: self.add_host,
            ulimits: self.ulimit,
            tasks: self.pids_limit,
            capabilities: (!self.cap_drop.is_empty() || !self.cap_add.is_empty()).then_some(capabilities),
            forbids_new_privileges: self.no_new_privileges,
            groups: self.group_add,
            sysctls: self.sysctl.into_iter().collect(),
            has_init: self.init,
            copies: None,
        })
    }
}
