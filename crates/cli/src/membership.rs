//! `dunlin cluster`, `dunlin join` and `dunlin leave`: which machines belong to a cluster.
//!
//! Founding and joining happen before there is a daemon. They write the node's key, the table of members, and a
//! configuration if there is none. On a machine with systemd and the packaged unit, they start the daemon, and return when it answers.

use crate::Target;
use crate::exit::{self, FAILED, Failed, Outcome, REFUSED, UNREACHABLE, USAGE};
use crate::roles::{self, error_text};
use crate::service::{self, CONFIG};
use clap::{Args, Subcommand};
use dunlin_lab::control::Connection;
use dunlin_node::daemon::review;
use dunlin_peers::config::{
    ConfigFile, DEFAULT_DISK_DIR, DEFAULT_PORT, Gateways, NetworkConfig, NodeConfig, parse_address,
};
use dunlin_peers::consensus::is_name;
use dunlin_peers::consensus::newcomer::{self, NewcomerError, Wishes};
use dunlin_proto::control::{Reply, Request};
use dunlin_proto::ids::Slot;
use dunlin_proto::members::Token;
use std::fs;
use std::io::{self, Write};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

#[derive(Debug, Subcommand)]
pub enum ClusterCommand {
    /// Found a cluster with this machine as its first node
    Init(InitArgs),
    /// Print the command by which another machine joins
    ///
    /// It can be used once, within 15 minutes.
    Token,
    /// Remove nodes that are off and will not come back
    ///
    /// What ran there counts as lost: parents hear of the end of their children. A node that is on leaves by `dunlin leave`.
    Remove {
        /// The nodes; all that are off, if they are half of the cluster or more
        #[arg(value_name = "NODE", required = true)]
        names: Vec<String>,
        /// Also delete the services that can start only with the files of these nodes, and give up the programs that sleep there
        #[arg(long)]
        force: bool,
    },
    /// Give this node a new key now, which happens every month by itself
    Renew,
}

#[derive(Debug, Args)]
pub struct InitArgs {
    /// The name of the cluster, which is the host name that its programs see
    #[arg(default_value = "dunlin", value_parser = name)]
    cluster: String,
    #[command(flatten)]
    node: NodeArgs,
    /// The address at which the world reaches the cluster's programs; this node becomes the gateway
    #[arg(long, value_name = "ADDRESS", requires = "outside_device")]
    outside: Option<IpAddr>,
    /// The network device that has that address
    #[arg(long, value_name = "DEVICE", requires = "outside")]
    outside_device: Option<String>,
}

#[derive(Debug, Args)]
pub struct JoinArgs {
    /// The address of a member, as `dunlin cluster token` has printed it
    #[arg(value_parser = parse_address)]
    member: SocketAddr,
    /// The token
    token: Token,
    #[command(flatten)]
    node: NodeArgs,
    /// The slot that this node gets [default: a free one]
    #[arg(long)]
    slot: Option<u16>,
}

#[derive(Debug, Args)]
pub struct WitnessArgs {
    /// The address of a member, as `dunlin cluster token` has printed it
    #[arg(value_parser = parse_address)]
    member: SocketAddr,
    /// The token
    token: Token,
    #[command(flatten)]
    node: NodeArgs,
}

/// What a node is told about itself when it founds or joins a cluster.
#[derive(Debug, Args)]
pub struct NodeArgs {
    /// The name of this node [default: the machine's host name]
    #[arg(long, value_name = "NAME", value_parser = name)]
    name: Option<String>,
    /// The address on which it listens for other nodes [default: the one by which it reaches them, port 7117]
    #[arg(long, value_name = "ADDRESS", value_parser = parse_address)]
    listen: Option<SocketAddr>,
    /// Its configuration, which is written if there is none
    #[arg(long, value_name = "FILE", default_value = CONFIG)]
    config: PathBuf,
}

#[derive(Debug, Args)]
pub struct LeaveArgs {
    /// The node's configuration
    #[arg(long, value_name = "FILE", default_value = CONFIG)]
    config: PathBuf,
    /// Kill the programs that run here, and those started here that run elsewhere
    #[arg(long)]
    kill: bool,
}

fn name(text: &str) -> Result<String, String> {
    match is_name(text) {
        true => Ok(text.into()),
        false => Err("a name has up to 63 letters, digits and hyphens, and begins with a letter".into()),
    }
}

pub fn cluster(command: ClusterCommand, target: &Target) -> Outcome {
    match command {
        ClusterCommand::Init(args) => found(args),
        ClusterCommand::Token => match target.ask(&Request::Token)? {
            Reply::Token { address, token } => exit::print(&format!("dunlin join {address} {token}\n")),
            other => Err(exit::unexpected(other)),
        },
        ClusterCommand::Remove { names, force } => {
            let request = Request::RemoveNodes {
                nodes: names,
                deletes_services: force,
            };
            done(target.ask_and_warn(&request)?)
        }
        ClusterCommand::Renew => done(target.ask(&Request::RenewKey)?),
    }
}

fn done(reply: Reply) -> Outcome {
    match reply {
        Reply::Done => Ok(0),
        other => Err(exit::unexpected(other)),
    }
}

fn found(args: InitArgs) -> Outcome {
    refuse_old_kernel()?;
    let config = match read(&args.node)? {
        Some(config) => {
            let outside: Vec<_> = config
                .network
                .iter()
                .flat_map(NetworkConfig::outside_addresses)
                .collect();
            let is_other = args.outside.is_some_and(|address| !outside.contains(&address));
            args.node.warn_if_ignored("--outside", is_other);
            config
        }
        None => {
            let listen = args.node.listen.map_or_else(own_address, Ok)?;
            let mut config = NodeConfig::founding(&args.cluster, 64, listen);
            config.name = args.node.name.map_or_else(host_name, Ok)?;
            let mut network = NetworkConfig::founding();
            if let Some(outside) = args.outside {
                match outside {
                    IpAddr::V4(four) => network.outside = Some(four),
                    IpAddr::V6(six) => network.outside6 = Some(six),
                }
                (network.gateway, network.outside_device) = (Gateways::only(&config.name), args.outside_device);
            }
            config.network = Some(network);
            write(&args.node.config, &config.to_text().map_err(failed)?)?;
            config
        }
    };
    newcomer::found(&config).map_err(not_in)?;
    tell_exposure(&config);
    exit::say(&format!(
        "node {} is the first of cluster {}\nhint: `dunlin cluster token` prints the command by which another machine joins",
        config.name, config.cluster
    ));
    service::start(&args.node.config).map(|()| 0)
}

pub fn join(args: JoinArgs) -> Outcome {
    join_as(args.member, &args.token, args.node, args.slot, false)
}

pub fn witness(args: WitnessArgs) -> Outcome {
    join_as(args.member, &args.token, args.node, None, true)
}

fn join_as(member: SocketAddr, token: &Token, node: NodeArgs, slot: Option<u16>, is_witness: bool) -> Outcome {
    if !is_witness {
        refuse_old_kernel()?;
    }
    let known = read(&node)?;
    let is_other = known
        .as_ref()
        .zip(slot)
        .is_some_and(|(config, slot)| config.slot != slot);
    node.warn_if_ignored("--slot", is_other);
    let wishes = match &known {
        Some(config) if Slot(config.slot).is_witness() != is_witness => {
            let message = format!(
                "{} is the configuration of another kind of member: slot {}\nhint: witnesses have slots from 1024 on; \
                 --config names another file",
                node.config.display(),
                config.slot
            );
            return Err(Failed::new(USAGE, message));
        }
        Some(config) => Wishes {
            name: config.name.clone(),
            slot: Some(Slot(config.slot)),
            listen: Some(config.listen),
            cluster: Some(config.cluster.clone()),
            modulus: Some(config.modulus),
            is_witness,
        },
        None => Wishes {
            name: node.name.map_or_else(host_name, Ok)?,
            slot: slot.map(Slot),
            listen: node.listen,
            is_witness,
            ..Wishes::default()
        },
    };
    let disk_dir = known
        .as_ref()
        .map_or(Path::new(DEFAULT_DISK_DIR), |config| &config.disk_dir);
    let proposed = newcomer::join(member, token, &wishes, disk_dir).map_err(not_in)?;
    if known.is_none() {
        write(&node.config, &proposed)?;
    }
    if !is_witness && let Ok(config) = NodeConfig::load(&node.config) {
        tell_exposure(&config);
    }
    exit::say(&format!("{} has joined the cluster", wishes.name));
    service::start(&node.config).map(|()| 0)
}

/// Leaves the cluster, and removes the node from this machine. The configuration is kept under another name.
pub fn leave(args: &LeaveArgs) -> Outcome {
    let config = NodeConfig::load(&args.config).map_err(|e| Failed::new(FAILED, error_text(&e)))?;
    roles::refuse_with_programs(&config, args.kill)?;
    let socket = config.state_dir.join("control.sock");
    let answer = Connection::open(&socket).and_then(|mut daemon| daemon.ask(&Request::Leave));
    match answer {
        Ok(Reply::Done) => {}
        Ok(other) => return Err(exit::unexpected(other)),
        Err(error) => {
            let message = format!(
                "the daemon of node {} does not answer, and it has to tell the others: {error}\nhint: start it first",
                config.name
            );
            return Err(Failed::new(UNREACHABLE, message));
        }
    }
    service::disable(&args.config)?;
    let failed = |error: dunlin_node::removal::RemovalError| Failed::new(FAILED, error.to_string());
    dunlin_node::removal::remove(&config).map_err(failed)?;
    dunlin_node::removal::forget_cluster(&config).map_err(failed)?;
    let kept = args.config.with_extension("toml.left");
    fs::rename(&args.config, &kept).map_err(|e| Failed::new(FAILED, format!("{}: {e}", args.config.display())))?;
    exit::say(&format!(
        "node {} has left the cluster; its configuration is now {}",
        config.name,
        kept.display()
    ));
    Ok(0)
}

/// Says what becomes reachable on this machine.
fn tell_exposure(config: &NodeConfig) {
    if let Some(exposure) = config.network.as_ref().and_then(NetworkConfig::exposure) {
        exit::say(exposure);
    }
    let wants_wireguard = config.network.as_ref().is_some_and(|network| !network.trusted_link);
    if wants_wireguard && !dunlin_sys::wireguard::is_available() {
        exit::say(
            "warning: this kernel has no WireGuard, so programs here exchange no packets with those on other nodes\n\
             hint: give it that module; or, if no stranger can read or send on the link, set `trusted_link = true` in \
             [network] on all nodes; then restart the daemons",
        );
    }
}

fn not_in(error: NewcomerError) -> Failed {
    let code = match error {
        NewcomerError::Member { .. } | NewcomerError::Refused(_) => REFUSED,
        NewcomerError::Unreachable { .. } => UNREACHABLE,
        NewcomerError::File { .. } => FAILED,
    };
    Failed::new(code, error_text(&error))
}

fn failed(why: String) -> Failed {
    Failed::new(FAILED, why)
}

/// Reads the configuration, if there is one, and warns of what is wrong in it. The file outranks the options.
fn read(node: &NodeArgs) -> Result<Option<NodeConfig>, Failed> {
    if !node.config.exists() {
        return Ok(None);
    }
    let file = ConfigFile::load(&node.config).map_err(|e| failed(error_text(&e)))?;
    for finding in review::of_file(&file) {
        exit::say(&format!("configuration {}: {finding}", node.config.display()));
    }
    let config = file.config;
    node.warn_if_ignored("--name", node.name.as_ref().is_some_and(|name| *name != config.name));
    node.warn_if_ignored("--listen", node.listen.is_some_and(|listen| listen != config.listen));
    Ok(Some(config))
}

impl NodeArgs {
    fn warn_if_ignored(&self, option: &str, is_ignored: bool) {
        if is_ignored {
            let path = self.config.display();
            exit::say(&format!(
                "{option} is ignored, because {path} exists and says otherwise"
            ));
        }
    }
}

fn refuse_old_kernel() -> Result<(), Failed> {
    crate::kernel::complaint().map_or(Ok(()), |complaint| Err(Failed::new(REFUSED, complaint)))
}

/// Writes a new configuration. An existing file is not touched.
fn write(path: &Path, text: &str) -> Result<(), Failed> {
    let made = || -> io::Result<()> {
        fs::create_dir_all(path.parent().unwrap_or(Path::new("/")))?;
        let mut file = fs::File::options()
            .write(true)
            .create_new(true)
            .mode(0o644)
            .open(path)?;
        writeln!(
            file,
            "# The configuration of this dunlin node. `dunlin doctor` checks it; docs/reference/configuration.md explains each key.\n{text}"
        )
    };
    made().map_err(|e| failed(format!("{}: {e}", path.display())))
}

fn host_name() -> Result<String, Failed> {
    let name = rustix::system::uname().nodename().to_string_lossy().into_owned();
    let first = name.split('.').next().unwrap_or_default();
    match is_name(first) {
        true => Ok(first.into()),
        false => Err(Failed::new(
            USAGE,
            format!("this machine's host name {name:?} cannot be the name of a node\nhint: choose one by --name"),
        )),
    }
}

/// The address from which this machine would reach others.
fn own_address() -> Result<SocketAddr, Failed> {
    // Connecting a datagram socket sends nothing. The address is one for documentation (RFC 5737).
    let probe = || {
        let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?;
        socket.connect((Ipv4Addr::new(192, 0, 2, 1), 9))?;
        socket.local_addr()
    };
    match probe() {
        Ok(found) if !found.ip().is_loopback() => Ok(SocketAddr::new(found.ip(), DEFAULT_PORT)),
        _ => Err(Failed::new(
            USAGE,
            "this machine has no route to others, so its address is not known\nhint: give it by --listen",
        )),
    }
}
