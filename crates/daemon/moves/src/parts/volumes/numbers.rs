//! Brings the inode numbers and ctimes that the processes know of their volumes' files to the destination.
//!
//! The view of a volume shows the same numbers on all nodes, and after each move. So the source tells what a process makes of
//! those, and the destination adds what the view makes of its disk.

use dunlin_checkpoint::capture::Source;
use dunlin_checkpoint::identities::renumbering_at;
use dunlin_peers::failure::failure;
use dunlin_peers::{Peers, RequestHandlers, request};
use dunlin_process::descriptors::Common;
use dunlin_process::image::Plan;
use dunlin_process::numbering::{ArrivingNumbers, UsedVolume};
use dunlin_proto::control::FailureKind;
use dunlin_proto::ids::MoveId;
use dunlin_proto::volumes::VolumeId;
use dunlin_storage::volumes::Volumes;
use dunlin_sys::mutex::lock;
use dunlin_sys::procfs::memory_available;
use dunlin_sys::stat_shim::renumbering::Renumbering;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::io;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

const PIECE_BYTES: usize = 512 << 10;
/// The first answer waits for the whole renumbering.
const READ_WITHIN: Duration = Duration::from_secs(20);

/// A volume, and the tag of a renumbering that processes have for it.
type Key = (VolumeId, u64);

/// Asks the source of a move for a part of what its processes make of the numbers of a view, from an offset on.
#[derive(Debug, Serialize, Deserialize)]
struct ReadNumbers(MoveId, Key, usize);
#[derive(Debug, Serialize, Deserialize)]
struct NumbersPiece(#[serde(with = "dunlin_proto::bytes")] Vec<u8>);
request!(ReadNumbers, "read-numbers", NumbersPiece);

/// The renumberings of the moves from this node. Each is made when it is first asked for.
pub(super) struct Offered {
    volumes: Arc<Volumes>,
    all: Mutex<BTreeMap<(MoveId, Key), Arc<Known>>>,
}

struct Known {
    /// A process that has it.
    host: i32,
    used: UsedVolume,
    is_plain: bool,
    made: OnceLock<Result<Renumbering, String>>,
}

impl Offered {
    pub fn new(volumes: Arc<Volumes>) -> Offered {
        Offered {
            volumes,
            all: Mutex::default(),
        }
    }

    pub fn add(&self, by: MoveId, sources: &[&Source]) {
        for source in sources {
            for used in &source.plan.numbering.volumes {
                lock(&self.all).entry((by, (used.volume, used.tag))).or_insert_with(|| {
                    Arc::new(Known {
                        host: source.host,
                        used: used.clone(),
                        is_plain: source.plan.numbering.is_plain(used.volume),
                        made: OnceLock::new(),
                    })
                });
            }
        }
    }

    pub fn remove(&self, by: MoveId) {
        lock(&self.all).retain(|(of, _), _| *of != by);
    }

    pub fn serve_peers(self: &Arc<Self>, handlers: &mut RequestHandlers) {
        handlers.add(self, |this, _, ReadNumbers(by, key, offset)| {
            let failed = |why: String| failure(FailureKind::Other, why, None);
            let known = lock(&this.all)
                .get(&(by, key))
                .cloned()
                .ok_or_else(|| failed("the move has ended".into()))?;
            let made = known
                .made
                .get_or_init(|| this.make(&known).map_err(|error| error.to_string()));
            let rest = made
                .as_ref()
                .map_err(|why| failed(why.clone()))?
                .bytes()
                .get(offset..)
                .unwrap_or_default();
            Ok(NumbersPiece(rest[..rest.len().min(PIECE_BYTES)].to_vec()))
        });
    }

    fn make(&self, known: &Known) -> io::Result<Renumbering> {
        let own = renumbering_at(known.host, known.used.memory.start)?;
        match known.is_plain {
            true => Ok(self.volumes.numbers(known.used.volume)?.inverse().then(&own)),
            false => Ok(own),
        }
    }
}

/// The renumberings of a move to this node.
pub(super) struct Expected {
    peers: Arc<Peers>,
    volumes: Arc<Volumes>,
    by: MoveId,
    /// What the view shows of the disk here.
    of_disks: BTreeMap<VolumeId, Renumbering>,
    /// Each with what its processes make of the view.
    made: BTreeMap<Key, (Arc<ArrivingNumbers>, Renumbering)>,
    /// The memory that the blanks need for them.
    bytes: u64,
}

impl Expected {
    pub fn new(peers: Arc<Peers>, volumes: Arc<Volumes>, by: MoveId) -> Expected {
        Expected {
            peers,
            volumes,
            by,
            of_disks: BTreeMap::new(),
            made: BTreeMap::new(),
            bytes: 0,
        }
    }

    /// Makes those of one process. It must come before the process's files are looked up in a copy.
    pub fn prepare(&mut self, plan: &Plan, common: &mut Common) -> io::Result<()> {
        for volume in &plan.copied {
            self.of_disk(*volume)?;
        }
        for used in &plan.numbering.volumes {
            let key = (used.volume, used.tag);
            let is_plain = plan.copied.contains(&used.volume) || self.volumes.is_plain(used.volume);
            if !is_plain && !plan.numbering.is_plain(used.volume) {
                continue;
            }
            if !self.made.contains_key(&key) {
                let known = self.fetch(key)?;
                let numbers = ArrivingNumbers {
                    all: if is_plain {
                        self.of_disk(used.volume)?.then(&known)
                    } else {
                        known.clone()
                    },
                    recent: OnceLock::new(),
                    tag: dunlin_sys::random() | 1,
                };
                self.made.insert(key, (Arc::new(numbers), known));
            }
            let (numbers, _) = &self.made[&key];
            self.bytes += numbers.all.bytes().len() as u64;
            if self.bytes > 1 << 28 && self.bytes > memory_available().unwrap_or(u64::MAX) {
                return Err(io::Error::other(
                    "each process needs 40 bytes for each file, and this node has too little memory",
                ));
            }
            common.renumberings.insert(key, numbers.clone());
        }
        Ok(())
    }

    fn of_disk(&mut self, volume: VolumeId) -> io::Result<&Renumbering> {
        Ok(match self.of_disks.entry(volume) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(place) => place.insert(self.volumes.numbers(volume)?),
        })
    }

    fn fetch(&self, key: Key) -> io::Result<Renumbering> {
        let mut bytes = Vec::new();
        loop {
            let question = ReadNumbers(self.by, key, bytes.len());
            let NumbersPiece(piece) = self
                .peers
                .ask_within(self.by.source, &question, READ_WITHIN)
                .map_err(io::Error::other)?;
            bytes.extend_from_slice(&piece);
            let length = dunlin_sys::stat_shim::renumbering::Place::read(&bytes).map(|(_, length)| length);
            if piece.is_empty() || length.is_none_or(|length| length <= bytes.len()) {
                return Renumbering::read(|length| Some(bytes.get(..length)?.to_vec()))
                    .ok_or(io::ErrorKind::InvalidData.into());
            }
        }
    }

    /// The last rounds have changed these rows.
    pub fn complete(&self, volume: VolumeId, recent: &Renumbering) {
        for (_, (numbers, known)) in self.made.iter().filter(|((of, _), _)| *of == volume) {
            numbers.recent.get_or_init(|| recent.rows_through(known));
        }
    }
}
