//! The nodes of the cluster, as this node knows them, and the key by which it proves who it is.
//!
//! Both are files in the node's `disk_dir`: `key`, and `members`, which has a version and can be read by people. A table
//! with a higher number replaces the present one ([`Membership::adopt`]), and whoever needs to know is told.

pub mod twins;

use crate::config::NodeConfig;
use crate::timers::{Condition, Trigger, Watched};
use dunlin_proto::ids::Slot;
use dunlin_proto::members::{ClusterNode, Members, NodeKey, Secret};
use dunlin_proto::problem::Problem;
use dunlin_sys::mutex::lock;
use dunlin_transport::Identity;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// The version of the files `members`, `promises` and `refused`.
const VERSION: u32 = 1;
/// The file with the private key, in `disk_dir`.
pub const KEY: &str = "key";
/// The file with the private key that the node will have next, in `disk_dir`.
pub const NEXT_KEY: &str = "next-key";
/// The file with the nodes, in `disk_dir`.
pub const MEMBERS: &str = "members";

/// The file with what this node has promised in votes on the members, in `disk_dir`.
pub const PROMISES: &str = "promises";

/// The file with the nodes to which this voter gives no leases, in `disk_dir`.
pub const REFUSED: &str = "refused";

/// The directory in `state_dir` with what `disk_dir` has not taken. That outlives the daemon, but no reboot.
pub const UNSTORED: &str = "unstored";

/// Why a node does not know its cluster.
#[derive(Debug, thiserror::Error)]
#[error("{}", self.problem())]
pub enum MembersError {
    /// The node has no key, or no table of members.
    None {
        /// The node's name in its configuration.
        name: String,
    },
    /// The table has no node with this name and slot.
    Removed {
        /// The node's name in its configuration.
        name: String,
        /// The file with the members.
        file: PathBuf,
    },
    /// A file could not be read, or says what this version does not understand.
    File {
        /// The path of the file.
        file: PathBuf,
        /// The error of the system call, or of the parser.
        source: io::Error,
    },
}

impl MembersError {
    /// The text and the hint.
    pub fn problem(&self) -> Problem {
        match self {
            MembersError::None { name } => Problem::new(
                format!("node {name} belongs to no cluster"),
                "`dunlin cluster init` founds one, `dunlin join` joins one, with the same --config",
            ),
            MembersError::Removed { name, file } => Problem::new(
                format!(
                    "node {name} was removed from the cluster, or its name or slot was changed in the configuration"
                ),
                format!("{} lists the members; `dunlin join` joins anew", file.display()),
            ),
            MembersError::File { file, source } => Problem::of(source).about(file.display()),
        }
    }
}

/// A file with a version.
#[derive(Serialize, Deserialize)]
struct Stored<T> {
    version: u32,
    #[serde(flatten)]
    content: T,
}

type Watcher = Box<dyn Fn(&Members) + Send + Sync>;

/// The nodes of the cluster.
pub struct Membership {
    own: Slot,
    /// Where the table is kept. `None`: only in memory, for tests.
    file: Option<PathBuf>,
    /// Where it waits while `file` cannot be written.
    unstored: Option<PathBuf>,
    table: Watched<Arc<Members>>,
    /// Fires after each change, when the watchers have seen it.
    pub changed: Trigger,
    /// Held while a table is replaced, so that the file and the watchers see the tables in order.
    /// It has the number of the table in `file`.
    stored: Mutex<u64>,
    watchers: Mutex<Vec<Watcher>>,
    /// Whether each other node has taken this node's key in the last connection to it.
    trust: Mutex<BTreeMap<Slot, bool>>,
}

impl Membership {
    /// Reads what a node has stored when it founded or joined its cluster.
    pub fn load(config: &NodeConfig) -> Result<(Membership, Identity), MembersError> {
        let (key, file) = (config.disk_dir.join(KEY), config.disk_dir.join(MEMBERS));
        let failed = |file: &Path| {
            let (name, file) = (config.name.clone(), file.to_owned());
            move |source: io::Error| match source.kind() {
                io::ErrorKind::NotFound => MembersError::None { name },
                _ => MembersError::File { file, source },
            }
        };
        let identity = Identity::load(&key).map_err(failed(&key))?;
        let stored: Members = read(&file).map_err(failed(&file))?;
        let (number, unstored) = (stored.number, config.state_dir.join(UNSTORED).join(MEMBERS));
        let newer = read_optional::<Members>(&unstored).map_err(failed(&unstored))?;
        let newer = newer.filter(|it| it.secret == stored.secret && it.number > number);
        let members = newer.unwrap_or(stored);
        let is_own = |node: &ClusterNode| node.slot == Slot(config.slot) && node.name == config.name;
        if !members.all().any(is_own) {
            let name = config.name.clone();
            return Err(MembersError::Removed { name, file });
        }
        let membership = Membership {
            unstored: Some(unstored),
            stored: Mutex::new(number),
            ..Membership::new(Slot(config.slot), members, Some(file))
        };
        Ok((membership, identity))
    }

    /// A table that is kept in `file`, or only in memory.
    pub fn new(own: Slot, members: Members, file: Option<PathBuf>) -> Membership {
        Membership {
            own,
            file,
            unstored: None,
            stored: Mutex::new(members.number),
            table: Watched::new(Arc::new(members)),
            changed: Trigger::default(),
            watchers: Mutex::default(),
            trust: Mutex::default(),
        }
    }

    /// Notes whether another node has taken this node's key.
    pub(crate) fn note_trust(&self, by: Slot, is_trusted: bool) {
        lock(&self.trust).insert(by, is_trusted);
    }

    /// Whether this node is no member any more. One that was off at its removal has an old table, and nobody tells it a newer
    /// one. It only sees that all who answer refuse its key.
    pub fn is_removed(&self) -> bool {
        let is_listed = self.node(self.own).is_some();
        let trust = lock(&self.trust);
        !is_listed || (!trust.is_empty() && trust.values().all(|is_trusted| !is_trusted))
    }

    /// The slot of this node.
    pub fn own(&self) -> Slot {
        self.own
    }

    /// The present table.
    pub fn table(&self) -> Arc<Members> {
        self.table.lock().clone()
    }

    /// The condition that there is a new table, or that `holds` is true of the present one.
    pub fn when_changed_or(&self, holds: impl Fn(&Members) -> bool + Send + Sync + 'static) -> Condition {
        // A step begins after each test that succeeds, so one success for each table is enough.
        let seen = AtomicU64::new(self.table().number);
        self.table
            .when(move |table| seen.swap(table.number, Ordering::Relaxed) != table.number || holds(table))
    }

    /// The condition that the others do not count on this member.
    pub fn when_away(&self) -> Condition {
        let own = self.own;
        self.table
            .when(move |table| table.all().any(|it| it.slot == own && it.is_away))
    }

    /// Blocks until `holds` is true of the table, at most for `within`. Returns whether it is.
    pub fn wait_until(&self, within: Duration, holds: impl Fn(&Members) -> bool) -> bool {
        self.table.wait_until(within, |table| holds(table))
    }

    /// Replaces the table by a newer one. Returns `false` if this one is as new. If it cannot be stored, nothing is changed.
    pub fn adopt(&self, members: &Members) -> io::Result<bool> {
        let mut stored = lock(&self.stored);
        if members.number <= self.table().number {
            return Ok(false);
        }
        self.write(members, &mut stored)?;
        self.publish(members);
        Ok(true)
    }

    /// Like [`Membership::adopt`], for a table that other nodes have stored. It counts here even if the disk fails.
    pub fn follow(&self, members: &Members) {
        let mut stored = lock(&self.stored);
        if members.number <= self.table().number {
            return;
        }
        // `store` tries again, and tells the error.
        if self.write(members, &mut stored).is_err()
            && let Some(Err(error)) = self.unstored.as_ref().map(|file| write_unstored(file, members))
        {
            tracing::warn!(%error, "the next daemon begins with an older table of members");
        }
        self.publish(members);
    }

    /// Stores the present table, unless the disk has it.
    pub fn store(&self) -> io::Result<()> {
        let (mut stored, table) = (lock(&self.stored), self.table());
        match *stored < table.number {
            true => self.write(&table, &mut stored),
            false => Ok(()),
        }
    }

    fn write(&self, members: &Members, stored: &mut u64) -> io::Result<()> {
        self.file.iter().try_for_each(|file| write(file, members))?;
        *stored = members.number;
        Ok(())
    }

    fn publish(&self, members: &Members) {
        *self.table.lock() = Arc::new(members.clone());
        lock(&self.watchers).iter().for_each(|watcher| watcher(members));
        self.changed.fire();
    }

    /// Calls `watcher` after each change, on the thread that makes it. It must not change the table itself.
    pub fn watch(&self, watcher: impl Fn(&Members) + Send + Sync + 'static) {
        lock(&self.watchers).push(Box::new(watcher));
    }

    /// The node or witness with this slot.
    pub fn node(&self, slot: Slot) -> Option<ClusterNode> {
        self.table().all().find(|node| node.slot == slot).cloned()
    }

    /// The slot of the node with this name.
    pub fn slot_of(&self, name: &str) -> Option<Slot> {
        let table = self.table();
        table.nodes.iter().find(|node| node.name == name).map(|node| node.slot)
    }

    /// The slots of all other nodes and witnesses, but those that are [away](ClusterNode::is_away).
    pub fn others(&self) -> Vec<Slot> {
        let table = self.table();
        let living = table.all().filter(|member| !member.is_away).map(|member| member.slot);
        living.filter(|slot| *slot != self.own).collect()
    }

    /// The node that proves itself by this key.
    pub fn owner_of(&self, key: &NodeKey) -> Option<Slot> {
        let has_it = |node: &&ClusterNode| node.key == *key || node.next_key.as_ref() == Some(key);
        self.table().all().find(has_it).map(|node| node.slot)
    }
}

/// A member that has one key, and on which the others count.
pub fn member(name: &str, slot: Slot, address: SocketAddr, key: NodeKey) -> ClusterNode {
    ClusterNode {
        name: name.into(),
        slot,
        address,
        key,
        next_key: None,
        is_away: false,
        entered: 0,
        protocol: dunlin_proto::PROTOCOL,
    }
}

/// The first table of a new cluster.
pub fn first_table(nodes: Vec<ClusterNode>) -> io::Result<Members> {
    Ok(Members {
        number: 1,
        secret: secret()?,
        nodes,
        ..Members::default()
    })
}

/// The key in a file, which is made if there is none.
pub fn identity(file: &Path) -> io::Result<Identity> {
    match Identity::load(file) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Identity::create(file),
        known => known,
    }
}

/// Makes these nodes the members of one cluster, each with a key. For tests that start all daemons of a cluster at once.
pub fn introduce(configs: &[NodeConfig]) -> io::Result<()> {
    let mut nodes = Vec::new();
    for config in configs {
        let mut private = std::fs::DirBuilder::new();
        private.recursive(true).mode(0o700).create(&config.disk_dir)?;
        let key = Identity::create(&config.disk_dir.join(KEY))?.public();
        nodes.push(member(&config.name, Slot(config.slot), config.listen, key));
    }
    let members = first_table(nodes)?;
    configs
        .iter()
        .try_for_each(|config| write(&config.disk_dir.join(MEMBERS), &members))
}

/// Random bytes that nobody can guess.
pub fn secret() -> io::Result<Secret> {
    let mut bytes = [0; 16];
    rustix::rand::getrandom(&mut bytes, rustix::rand::GetRandomFlags::empty())?;
    Ok(Secret(bytes))
}

/// Reads what [`write()`] has stored.
pub fn read<T: DeserializeOwned>(file: &Path) -> io::Result<T> {
    let text = std::fs::read_to_string(file)?;
    let invalid = |why: String| io::Error::new(io::ErrorKind::InvalidData, why);
    let table: toml::Table = toml::from_str(&text).map_err(|error| invalid(error.to_string()))?;
    match table.get("version").and_then(toml::Value::as_integer) {
        Some(version) if version == i64::from(VERSION) => {}
        version => {
            let version = version.map_or("none".into(), |version| version.to_string());
            let what = format!("it has version {version}, and this dunlin reads version {VERSION}");
            let problem = Problem::new(what, "use the dunlin that has written it");
            return Err(io::Error::new(io::ErrorKind::InvalidData, problem));
        }
    }
    let stored: Stored<T> = toml::from_str(&text).map_err(|error| invalid(error.to_string()))?;
    Ok(stored.content)
}

/// Like [`read`]. `None` if there is no such file. An error names the file.
pub fn read_optional<T: DeserializeOwned>(file: &Path) -> io::Result<Option<T>> {
    match read(file) {
        Ok(content) => Ok(Some(content)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(io::Error::new(error.kind(), Problem::of(&error).about(file.display()))),
    }
}

/// Stores the members, or the promises about them. The file is replaced as a whole, so it is never half written.
pub fn write<T: Serialize>(file: &Path, content: &T) -> io::Result<()> {
    let stored = Stored {
        version: VERSION,
        content,
    };
    let text = toml::to_string(&stored).map_err(io::Error::other)?;
    twins::replace(file, text)
}

/// Like [`write()`], for a file in [`UNSTORED`].
pub fn write_unstored<T: Serialize>(file: &Path, content: &T) -> io::Result<()> {
    let directory = file.parent().unwrap_or(Path::new("/"));
    std::fs::DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(directory)?;
    write(file, content)
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// A table of the nodes n1, n2, … with these slots. Only n2 has a next key.
    pub fn table(number: u64, slots: &[u16], away: &[u16]) -> Members {
        let node = |slot: &u16| {
            let address = format!("10.0.0.{slot}:7117").parse().unwrap();
            ClusterNode {
                next_key: (*slot == 2).then_some(NodeKey([200; 32])),
                is_away: away.contains(slot),
                ..member(&format!("n{slot}"), Slot(*slot), address, NodeKey([*slot as u8; 32]))
            }
        };
        Members {
            number,
            nodes: slots.iter().map(node).collect(),
            ..Members::default()
        }
    }

    #[test]
    fn only_a_newer_table_is_adopted_and_it_is_stored_first() {
        let file = std::env::temp_dir().join(format!("dunlin-members-{}", std::process::id()));
        let membership = Membership::new(Slot(1), table(1, &[1], &[]), Some(file.clone()));
        let seen = Arc::new(AtomicU64::new(0));
        let watched = seen.clone();
        membership.watch(move |members| watched.store(members.number, Ordering::Relaxed));
        assert!(membership.adopt(&table(3, &[1, 2], &[])).unwrap());
        assert!(!membership.adopt(&table(2, &[1], &[])).unwrap());
        assert_eq!(seen.load(Ordering::Relaxed), 3);
        assert_eq!(read::<Members>(&file).unwrap(), table(3, &[1, 2], &[]));
        assert_eq!(membership.slot_of("n2"), Some(Slot(2)));
        assert_eq!(membership.owner_of(&NodeKey([200; 32])), Some(Slot(2)));
        let newer = std::fs::read_to_string(&file)
            .unwrap()
            .replace("version = 1", "version = 9");
        std::fs::write(&file, newer).unwrap();
        assert!(read::<Members>(&file).unwrap_err().to_string().contains("version 9"));
        std::fs::remove_file(&file).unwrap();
        let [twin, _] = twins::of(&file);
        std::fs::create_dir(&twin).unwrap();
        assert!(membership.adopt(&table(4, &[1], &[])).is_err());
        assert_eq!(membership.table().number, 3);
        membership.follow(&table(5, &[1], &[]));
        assert_eq!(seen.load(Ordering::Relaxed), 5);
        assert!(membership.store().is_err());
        std::fs::remove_dir(&twin).unwrap();
        membership.store().unwrap();
        assert_eq!(read::<Members>(&file).unwrap().number, 5);
        std::fs::remove_file(&file).unwrap();
    }
}
