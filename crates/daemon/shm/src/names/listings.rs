//! Tells the other nodes which files this node has in /dev/shm, and remembers which files they have.
//!
//! The directory is read regularly and not watched, so no call of a program pays for it. A node sends its whole listing when
//! that changes, and repeats it. A node without files sends nothing. Nor does one that has met no native node.

use super::Names;
use crate::nest_shm::{Name, plain_facts};
use crate::{ANSWER_WITHIN, PATIENCE};
use dunlin_files::shm::{store, wire::EntryFacts};
use dunlin_nest::shm;
use dunlin_peers::timers::{Next, Timer};
use dunlin_peers::{PeerError, RequestHandlers, request};
use dunlin_proto::ids::{SegmentId, Slot};
use dunlin_sys::mutex::lock;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::Metadata;
use std::io;
use std::os::unix::ffi::OsStringExt;
use std::os::unix::fs::MetadataExt;
use std::sync::Arc;
use std::time::{Duration, Instant, UNIX_EPOCH};

/// A younger file is not listed. This is also the shortest pause between two looks at the directory.
const MOMENT: Duration = Duration::from_millis(100);
/// Each entry of the directory adds this to the pause.
const PAUSE_PER_ENTRY: Duration = Duration::from_millis(1);
const REPEAT_EVERY: Duration = Duration::from_secs(2);
/// How long listings that are on their way may contradict a change.
const STALE_FOR: Duration = Duration::from_millis(500);
/// The most entries that are read, and the most files that a node lists in all and for one user.
const MAX_ENTRIES: usize = 4096;
const MAX_FILES: usize = 1024;
const MAX_FILES_OF_USER: usize = 256;

/// Tells a file from all earlier and later files of its node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct FileStamp {
    inode: u64,
    born_ns: u64,
}

impl FileStamp {
    pub(super) fn of(meta: &Metadata) -> FileStamp {
        let born = meta.created().ok().and_then(|at| at.duration_since(UNIX_EPOCH).ok());
        FileStamp {
            inode: meta.ino(),
            born_ns: born.unwrap_or_default().as_nanos() as u64,
        }
    }
}

/// A file of another node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Original {
    pub(super) node: Slot,
    pub(super) stamp: FileStamp,
}

/// What stat(2) shows of a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ListedFile {
    stamp: FileStamp,
    owner: (u32, u32),
    mode: u32,
    pub(super) bytes: u64,
    pub(super) modified_s: i64,
    pub(super) segment: Option<SegmentId>,
}

impl ListedFile {
    pub(super) fn named(&self, name: &[u8]) -> Name {
        Name::File {
            name: name.to_vec(),
            owner: self.owner,
            mode: self.mode & 0o777,
        }
    }
}

/// The files of the sender, by name. It replaces the listing before.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct ShmListing {
    files: BTreeMap<Vec<u8>, ListedFile>,
}

request!(ShmListing, "shm listing", ());

/// Only a node with the shm service knows this request.
#[derive(Debug, Serialize, Deserialize)]
struct HasShmService {}

request!(HasShmService, "has shm service", ());

/// The files of the other nodes.
pub(super) struct Listings {
    started: Instant,
    /// The last listing of each node, and when it came.
    received: BTreeMap<Slot, (ShmListing, Instant)>,
    /// Names of which this node knows more than the listings, and since when.
    overruled: BTreeMap<Vec<u8>, Instant>,
}

impl Listings {
    pub(super) fn new() -> Listings {
        Listings {
            started: Instant::now(),
            received: BTreeMap::new(),
            overruled: BTreeMap::new(),
        }
    }

    pub(super) fn names(&self) -> impl Iterator<Item = &Vec<u8>> {
        self.received.values().flat_map(|(listing, _)| listing.files.keys())
    }

    /// The first file with this name, and all that have its name and its owner.
    pub(super) fn find(&self, name: &[u8]) -> Option<(ListedFile, Vec<Original>)> {
        let all = || {
            self.received
                .iter()
                .filter_map(|(node, (listing, _))| Some((*node, *listing.files.get(name)?)))
        };
        let (_, first) = all().next()?;
        let alike = all().filter(|(_, file)| file.owner == first.owner);
        Some((
            first,
            alike
                .map(|(node, file)| Original {
                    node,
                    stamp: file.stamp,
                })
                .collect(),
        ))
    }

    /// Notes that the listings are out of date about a name.
    pub(super) fn overrule(&mut self, name: &[u8]) {
        for (listing, _) in self.received.values_mut() {
            listing.files.remove(name);
        }
        self.overruled.insert(name.to_vec(), Instant::now());
    }

    /// Whether the listings cannot tell yet what has become of a name and its originals.
    pub(super) fn is_in_doubt(&self, name: &[u8], originals: &[Original]) -> bool {
        let is_awaited = |original: &Original| !self.received.contains_key(&original.node);
        self.overruled.contains_key(name) || self.started.elapsed() < PATIENCE && originals.iter().any(is_awaited)
    }

    fn expire(&mut self) {
        self.received.retain(|_, (_, at)| at.elapsed() < PATIENCE);
        self.overruled.retain(|_, at| at.elapsed() < STALE_FOR);
    }
}

impl Names {
    pub fn serve_listings(self: &Arc<Self>, handlers: &mut RequestHandlers) {
        if self.shm.is_served() {
            handlers.add(self, |_, _, HasShmService {}| Ok(()));
        }
        handlers.add(self, |names, from, ShmListing { files }| {
            let files = files
                .into_iter()
                .filter(|(name, _)| is_listed(name))
                .take(MAX_FILES)
                .collect();
            lock(&names.listings)
                .received
                .insert(from, (ShmListing { files }, Instant::now()));
            Ok(())
        });
    }

    /// The files of these nodes.
    pub fn listed_by(&self, nodes: &BTreeSet<Slot>) -> impl Iterator<Item = (Vec<u8>, EntryFacts)> + use<> {
        let listings = lock(&self.listings);
        let files = nodes
            .iter()
            .filter_map(|node| listings.received.get(node))
            .flat_map(|(listing, _)| &listing.files);
        let facts = |file: &ListedFile| plain_facts(file.owner, file.mode, file.bytes, (file.modified_s, 0));
        Vec::from_iter(files.map(|(name, file)| (name.clone(), facts(file)))).into_iter()
    }

    /// Whether this node has something to list for a node that needs it.
    fn has_audience(&self) -> bool {
        let is_native = |(_, reply): &(_, _)| matches!(reply, Err(PeerError::NotUnderstood { .. }));
        !self.shm.is_served()
            || store::has_entries(&self.shm.store.0) == Ok(true)
                && self
                    .peers
                    .ask_others(&HasShmService {}, ANSWER_WITHIN)
                    .iter()
                    .any(is_native)
    }

    /// Starts to send listings and to keep the placeholders up to date. No node announces that it needs listings.
    pub fn follow(self: &Arc<Self>) -> io::Result<()> {
        let (mut sent, mut sent_at) = (ShmListing::default(), Instant::now());
        let mut is_heard = false;
        Timer::new("shm names").start(self, move |names| {
            names.pass_on_changes(None);
            lock(&names.listings).expire();
            is_heard = is_heard || names.has_audience();
            if !is_heard {
                return Next::Within(REPEAT_EVERY);
            }
            names.update_placeholders();
            let (listing, entries) = names.list();
            if listing != sent || !listing.files.is_empty() && sent_at.elapsed() > REPEAT_EVERY {
                names.peers.ask_others(&listing, ANSWER_WITHIN);
                (sent, sent_at) = (listing, Instant::now());
            }
            let pause = MOMENT + PAUSE_PER_ENTRY * entries;
            if lock(&names.placeholders).is_empty() {
                return Next::Within(pause);
            }
            // A user who changes a placeholder all the time must not keep this thread busy.
            std::thread::sleep(pause / 16);
            names.await_change(pause);
            Next::After(Duration::ZERO)
        })
    }

    /// The listing of this node, and the number of entries that were read for it.
    fn list(&self) -> (ShmListing, u32) {
        let (mut files, mut entries, mut of_users) = (BTreeMap::new(), 0, BTreeMap::new());
        let directory = std::fs::read_dir(self.shm.path(b".")).into_iter().flatten();
        for entry in directory.map_while(Result::ok).take(MAX_ENTRIES) {
            entries += 1;
            let (name, Ok(meta)) = (entry.file_name().into_vec(), entry.metadata()) else {
                continue;
            };
            let is_new = meta
                .created()
                .is_ok_and(|at| at.elapsed().is_ok_and(|age| age < MOMENT));
            // An empty file cannot become a segment.
            let is_fit = meta.is_file() && meta.len() > 0 && is_listed(&name);
            let of_user = of_users.entry(meta.uid()).or_insert(0);
            let has_room = *of_user < MAX_FILES_OF_USER && files.len() < MAX_FILES;
            if is_fit && !is_new && has_room && !self.shm.is_placeholder(&name) {
                *of_user += 1;
                let file = ListedFile {
                    stamp: FileStamp::of(&meta),
                    owner: (meta.uid(), meta.gid()),
                    mode: meta.mode(),
                    bytes: meta.len(),
                    modified_s: meta.mtime(),
                    segment: self
                        .table
                        .of_memory(self.shm.memory(meta.ino()))
                        .map(|record| record.segment),
                };
                files.insert(name, file);
            }
        }
        (ShmListing { files }, entries)
    }
}

/// Whether other nodes may show a name. The hidden files of a move belong to one node.
pub(super) fn is_listed(name: &[u8]) -> bool {
    shm::is_name(name) && name.len() <= 255 && !name.starts_with(b".dunlin-")
}
