//! The configuration of a node: the TOML file that `dunlin node --config FILE` reads.

mod cpu;
mod directories;
mod document;
mod encoding;
mod file;
mod gateways;
mod network;
mod values;

pub use cpu::CpuConfig;
pub use directories::make_private;
pub use file::{ConfigFile, Finding};
pub use gateways::Gateways;
pub use network::{NetworkConfig, Tunnel};
pub use values::{DEFAULT_PORT, parse_address, parse_size};

use dunlin_nest::wire::{self, Blueprint, Limits};
use dunlin_proto::ids::Modulus;
use dunlin_proto::problem::Problem;
use serde::{Deserialize, Serialize};
use std::net::SocketAddr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

/// The configuration of one node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NodeConfig {
    /// The cluster's name; the hostname inside every nest.
    pub cluster: String,
    /// This node's name, unique in the cluster.
    pub name: String,
    /// This node's slot, below the modulus, unique in the cluster. A slot from 1024 on makes it a witness, which only votes.
    pub slot: u16,
    /// The modulus M, which is the same on every node and must never change. PIDs tell their home by it.
    #[serde(default = "default_modulus")]
    pub modulus: u16,
    /// The address on which this daemon listens for its peers.
    #[serde(deserialize_with = "values::address")]
    pub listen: SocketAddr,
    /// The directory of `control.sock`, `init.sock` and `daemon.pid`. Each node needs its own.
    pub state_dir: PathBuf,
    /// The directory for the output of `dunlin run -d`. It must be on a disk of this node, and be used by this daemon
    /// alone.
    #[serde(default = "default_log_dir")]
    pub log_dir: PathBuf,
    /// The directory for what must outlive a reboot of this node. It must be on a disk, and be used by this daemon alone.
    #[serde(default = "default_disk_dir")]
    pub disk_dir: PathBuf,
    /// Directories that are the same file system on every node, for example by NFS; `/` in a lab. A file that is open
    /// for writing can move only if it is below one of them.
    #[serde(default)]
    pub shared: Vec<PathBuf>,
    /// For labs: the nest has its own copy of the machine's files. What its programs write is seen on this node only,
    /// and is lost with the nest. Directories in `shared` are excepted.
    #[serde(default)]
    pub own_files: bool,
    /// Whether /dev/shm is a plain tmpfs, without the shm service.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub native_shm: bool,
    /// PIDs in the nest stay below this number. Without it, the kernel's `pid_max` applies. Small values are for tests.
    #[serde(default)]
    pub pid_limit: Option<i32>,
    /// Seconds that are added to CLOCK_MONOTONIC and CLOCK_BOOTTIME in the nest. A lab uses different values, as if its
    /// nodes were machines that were booted at different times.
    #[serde(default)]
    pub clock_offset_seconds: i64,
    /// What the programs of this node may use together. By default, as much as the machine has.
    #[serde(default, deserialize_with = "values::limits")]
    pub limits: Limits,
    /// How many bytes of its memory the node lends to programs of other nodes. By default, half of it.
    #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "values::size")]
    pub lend_bytes: Option<u64>,
    /// How many seconds a machine that shuts down has to send its programs to other nodes. With 0, they all end.
    #[serde(
        default,
        skip_serializing_if = "Option::is_none",
        deserialize_with = "values::drain_seconds"
    )]
    pub drain_seconds: Option<u32>,
    /// Whether `dunlin reboot` leaves the reboot itself to somebody else, as to the command line of a lab.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub manual_reboot: bool,
    /// What the programs of this node see of its CPU.
    #[serde(default, skip_serializing_if = "CpuConfig::is_default")]
    pub cpu: CpuConfig,
    /// The network of the nests. Without it, they have only a loopback device.
    #[serde(default)]
    pub network: Option<NetworkConfig>,
}

/// Why a configuration was not accepted.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// The file could not be read.
    #[error("configuration {path}: {source}")]
    Read {
        /// The path of the file.
        path: PathBuf,
        /// The error of the system call.
        source: std::io::Error,
    },
    /// The content of the file is not valid.
    #[error("configuration {path}: {}", one_per_line(.why))]
    Parse {
        /// The path of the file.
        path: PathBuf,
        /// What is wrong, and where.
        why: Vec<Problem>,
    },
}

impl ConfigError {
    /// One for each wrong key. The first names the file.
    pub fn problems(&self) -> Vec<Problem> {
        let ConfigError::Parse { path, why } = self else {
            return vec![self.to_string().into()];
        };
        let mut all = why.iter().cloned();
        let first = all
            .next()
            .map(|it| it.about(format_args!("configuration {}", path.display())));
        first.into_iter().chain(all).collect()
    }
}

fn one_per_line(problems: &[Problem]) -> String {
    Vec::from_iter(problems.iter().map(Problem::to_string)).join("\n")
}

fn default_log_dir() -> PathBuf {
    "/var/log/dunlin".into()
}

/// The default of [`NodeConfig::disk_dir`].
pub const DEFAULT_DISK_DIR: &str = "/var/lib/dunlin";

fn default_disk_dir() -> PathBuf {
    DEFAULT_DISK_DIR.into()
}

fn default_modulus() -> u16 {
    Modulus::default().0
}

impl NodeConfig {
    /// Reads and checks a configuration file.
    pub fn load(path: &Path) -> Result<NodeConfig, ConfigError> {
        ConfigFile::load(path).map(|file| file.config)
    }

    /// Parses and checks the text of a configuration file. The error says which key is wrong.
    pub fn parse(text: &str) -> Result<NodeConfig, String> {
        ConfigFile::parse(text.as_bytes()).map(|file| file.config)
    }

    /// What the nest needs to know of this configuration.
    pub fn blueprint(&self) -> Blueprint {
        let bytes = |path: &Path| path.as_os_str().as_bytes().to_vec();
        let state_dir = std::path::absolute(&self.state_dir);
        Blueprint {
            version: wire::VERSION,
            cluster: self.cluster.clone(),
            node: self.name.clone(),
            slot: self.slot,
            modulus: self.modulus,
            pid_limit: self.pid_limit,
            clock_offset_seconds: self.clock_offset_seconds,
            network: self.network.is_some(),
            own_files: self
                .own_files
                .then(|| self.shared.iter().map(|path| bytes(path)).collect()),
            state_dir: bytes(state_dir.as_ref().unwrap_or(&self.state_dir)),
            limits: self.limits,
            has_shm_service: !self.native_shm,
            pid_file: Some(bytes(&self.disk_dir.join("last-pid"))),
        }
    }

    /// The configuration of the first node of a new cluster, without a network for its programs.
    pub fn founding(cluster: &str, modulus: u16, listen: SocketAddr) -> NodeConfig {
        NodeConfig {
            cluster: cluster.into(),
            name: "n1".into(),
            slot: 1,
            modulus,
            listen,
            state_dir: "/run/dunlin".into(),
            log_dir: default_log_dir(),
            disk_dir: default_disk_dir(),
            shared: vec![],
            own_files: false,
            pid_limit: None,
            clock_offset_seconds: 0,
            limits: Limits::default(),
            drain_seconds: None,
            manual_reboot: false,
            lend_bytes: None,
            native_shm: false,
            cpu: CpuConfig::default(),
            network: None,
        }
    }

    /// The text of a configuration file that [`NodeConfig::parse`] reads as this configuration.
    pub fn to_text(&self) -> Result<String, String> {
        toml::to_string(self).map_err(|error| error.to_string())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::IpAddr;

    const GOOD: &str = r#"
        cluster = "lab"
        name = "n1"
        slot = 1
        listen = "10.77.0.1:7117"
        state_dir = "/run/dunlin/lab/n1"
        shared = ["/"]
    "#;

    #[test]
    fn a_good_file_is_read_and_written() {
        let config = NodeConfig::parse(GOOD).unwrap();
        assert_eq!(config.modulus, 64);
        assert_eq!(NodeConfig::parse(&config.to_text().unwrap()), Ok(config));
    }

    #[test]
    fn clashes_and_unknown_keys_are_named() {
        let high = GOOD.replace("slot = 1", "slot = 64");
        assert!(NodeConfig::parse(&high).unwrap_err().contains("not below the modulus"));
        let network = |rest: &str| NodeConfig::parse(&format!("{GOOD}\n[network]\n{rest}"));
        let inside = "inside = \"10.9.9.9\"\ninside6 = \"fd00::9\"\n";
        assert_eq!(network(inside).unwrap().network.unwrap().first_port, 20000);
        let error = network(&format!("{inside}outside = \"10.9.9.9\"")).unwrap_err();
        assert!(error.contains("given twice"), "{error}");
        let other = network(&format!("{inside}tunnel = true")).unwrap();
        assert_eq!(other.network.unwrap().tunnel, Tunnel::Always);
        let error = network(&format!("{inside}first_port = 65530")).unwrap_err();
        assert!(error.contains("first_port"), "{error}");
        let gateway = format!("{inside}gateway = \"n1\"\noutside = \"192.0.2.1\"\noutside_device = \"eth1\"");
        let gateway = network(&gateway).unwrap().network.unwrap();
        assert_eq!(gateway.outside_device_of("n1"), Some("eth1"));
        assert_eq!(gateway.outside_device_of("n2"), None);
        let has = ["192.0.2.1".parse().unwrap()];
        assert_eq!(gateway.unanswered(&has), [] as [IpAddr; 0]);
        assert_eq!(gateway.unanswered(&[]), has);
        let unknown = format!("colour = 1\n{GOOD}");
        assert!(NodeConfig::parse(&unknown).unwrap_err().contains("colour"));
    }
}
