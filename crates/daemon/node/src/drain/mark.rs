//! The mark of a drained node. It is a file in `disk_dir`, so it outlives a reboot.
//!
//! A failing disk is a reason for a drain. The mark then waits in `state_dir` until the disk takes it.

use super::Drain;
use dunlin_cluster::register::Amendment;
use dunlin_peers::config::NodeConfig;
use dunlin_peers::events::What;
use dunlin_peers::failure::{failure, log};
use dunlin_peers::members::{self, UNSTORED, twins};
use dunlin_peers::timers::{self, Next, Timer};
use dunlin_proto::control::{Failure, FailureKind};
use dunlin_sys::mutex::lock;
use serde::{Deserialize, Serialize};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// The name of the file.
pub const FILE: &str = "drained";

/// How often the register and the subsystems are compared with the mark.
const FOLLOW_EVERY: Duration = Duration::from_millis(500);
/// The pause after the register or the disk has not taken it.
const AGAIN_AFTER: Duration = Duration::from_secs(3);

/// Keeps [`settle`] from storing an older mark over a newer one.
static CHANGING: Mutex<()> = Mutex::new(());

#[derive(Debug, Default, Serialize, Deserialize)]
struct Drained {
    is_drained: bool,
    /// Whether the last drain has left nothing that needs the node.
    #[serde(default)]
    is_emptied: bool,
}

impl Drain {
    /// Starts to do what an interrupted drain, its undoing or a reboot has left to do.
    pub fn start(self: &Arc<Self>) -> io::Result<()> {
        Timer::new("mark").after(FOLLOW_EVERY).start(self, |this| {
            let has_failed = !this.tasks.consensus.is_away() && this.follow_mark().is_err();
            Next::Within(if has_failed { AGAIN_AFTER } else { FOLLOW_EVERY })
        })?;
        // `dunlin status` names a disk that fails.
        timers::every("store mark", self, AGAIN_AFTER, |this| drop(settle(&this.tasks.config)))
    }

    /// Lets this node take programs in again.
    pub fn undo(&self) -> Result<(), Failure> {
        let was_drained = self.tasks.intake.is_drained();
        self.set_mark(false)?;
        if was_drained {
            self.tasks.events.record(&What::Undrained);
        }
        self.reclaim()?;
        // The daemon tries again.
        let _ = self.publish_mark();
        Ok(())
    }

    pub(super) fn set_mark(&self, is_drained: bool) -> Result<(), Failure> {
        let mark = Drained {
            is_drained,
            is_emptied: false,
        };
        let stored = write(&self.tasks.config, |_| mark);
        stored.map_err(|error| failure(FailureKind::Other, format!("the node's disk: {error}"), None))?;
        self.tasks.intake.set_drained(is_drained);
        Ok(())
    }

    /// A drain has ended without an obstacle. The mark stays as it is if that drain has just been undone.
    pub(super) fn note_emptied(&self) {
        let emptied = |mark: Drained| Drained {
            is_emptied: mark.is_drained,
            ..mark
        };
        log("storing the end of a drain", write(&self.tasks.config, emptied));
    }

    /// Has the register say whether this node is closed. The roles of gateway and arbiter follow that.
    pub(super) fn publish_mark(&self) -> Result<(), Failure> {
        let (table, is_closed) = (self.tasks.peers.members.table(), self.tasks.intake.is_closed());
        match table.register.drained.contains(&self.tasks.peers.own()) == is_closed {
            true => Ok(()),
            false => self.tasks.consensus.amend(Amendment::Drained(is_closed)),
        }
    }

    fn follow_mark(&self) -> Result<(), Failure> {
        let reclaimed = self.reclaim().inspect_err(|why| tracing::warn!("{}", why.message));
        self.publish_mark().and(reclaimed)
    }

    fn reclaim(&self) -> Result<(), Failure> {
        self.subsystems.iter().try_for_each(|it| it.reclaim())
    }
}

/// Whether this node is drained.
pub(super) fn read(config: &NodeConfig) -> io::Result<bool> {
    Ok(load(config)?.is_drained)
}

pub(super) fn is_emptied(config: &NodeConfig) -> bool {
    let _changing = lock(&CHANGING);
    load(config).is_ok_and(|mark| mark.is_emptied)
}

fn load(config: &NodeConfig) -> io::Result<Drained> {
    let stored = match members::read_optional::<Drained>(&unstored(config))? {
        None => members::read_optional(&config.disk_dir.join(FILE))?,
        newer => newer,
    };
    Ok(stored.unwrap_or_default())
}

fn write(config: &NodeConfig, change: impl FnOnce(Drained) -> Drained) -> io::Result<()> {
    let _changing = lock(&CHANGING);
    let mark = change(load(config).unwrap_or_default());
    store(config, &mark).or_else(|error| {
        tracing::warn!(%error, ?mark, "a reboot forgets whether this node is drained, until its disk takes the mark");
        members::write_unstored(&unstored(config), &mark)
    })
}

/// Stores a mark that waits, and reserves the room for the next one.
fn settle(config: &NodeConfig) -> io::Result<()> {
    let (_changing, file) = (lock(&CHANGING), config.disk_dir.join(FILE));
    if let Some(mark) = members::read_optional(&unstored(config))? {
        store(config, &mark)?;
    }
    match twins::of(&file)[0].metadata() {
        Ok(twin) if twin.blocks() > 0 => Ok(()),
        _ => twins::reserve(&file, 0),
    }
}

fn store(config: &NodeConfig, mark: &Drained) -> io::Result<()> {
    members::write(&config.disk_dir.join(FILE), mark)?;
    match std::fs::remove_file(unstored(config)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

fn unstored(config: &NodeConfig) -> PathBuf {
    config.state_dir.join(UNSTORED).join(FILE)
}
