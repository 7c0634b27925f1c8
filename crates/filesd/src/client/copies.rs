//! Reads a file from this node's disk, if that has the same content at the same path.
//!
//! Such a file is the *local copy* of a node. The two are compared by digest, beside the reads that go to the server meanwhile.

use super::View;
use dunlin_files::local::{self, MAX_DIGESTED};
use dunlin_files::wire::{FileAnswer, FileCall};
use dunlin_sys::mutex::lock;
use rustix::fs::{self, AtFlags, FileType, Mode, OFlags, ResolveFlags, Statx, StatxFlags};
use std::collections::HashMap;
use std::os::fd::OwnedFd;
use std::sync::{Arc, Mutex};

/// A comparison is worth its three calls once a read begins here.
const FROM_OFFSET: u64 = 64 << 10;
/// How many results are kept, and how many comparisons may be under way.
const MOST_KNOWN: usize = 16 << 10;
const AT_ONCE: usize = 4;

pub(super) struct LocalCopies {
    /// The nest's root directory.
    root: OwnedFd,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// By node and version. `None` if there is no copy, or while it is looked for.
    known: HashMap<(u64, u64), Option<LocalCopy>>,
    under_way: usize,
}

#[derive(Clone)]
struct LocalCopy {
    path: Vec<u8>,
    identity: Identity,
}

/// The device, the inode and the ctime.
type Identity = (u32, u32, u64, i64, u32);

impl LocalCopies {
    pub fn new(root: OwnedFd) -> LocalCopies {
        let state = Mutex::default();
        LocalCopies { root, state }
    }

    /// With O_PATH.
    fn find(&self, path: &[u8], more: ResolveFlags) -> Option<OwnedFd> {
        let resolve = ResolveFlags::IN_ROOT | ResolveFlags::NO_SYMLINKS | more;
        fs::openat2(&self.root, path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty(), resolve).ok()
    }

    /// It waits for no file system that a user may have mounted on the path.
    fn read(&self, copy: &LocalCopy, offset: u64, length: u32) -> Option<Vec<u8>> {
        let is_it = |file: &OwnedFd| stat(file).is_some_and(|it| identity(&it) == copy.identity);
        let file = open(&self.find(&copy.path, ResolveFlags::CACHED).filter(is_it)?)?;
        let mut bytes = vec![0; length as usize];
        let read = rustix::io::pread(&file, &mut bytes, offset).ok()?;
        bytes.truncate(read);
        is_it(&file).then_some(bytes)
    }
}

impl View {
    /// The bytes of a read, if the node is under a lease and has a local copy.
    pub(super) fn read_copy(self: &Arc<Self>, node: u64, opening: u64, offset: u64, length: u32) -> Option<Vec<u8>> {
        let key = (node, self.caches.ledger().leased_version(node)?);
        let mut state = lock(&self.copies.state);
        if let Some(copy) = state.known.get(&key).cloned() {
            drop(state);
            let bytes = self.copies.read(&copy?, offset, length);
            if bytes.is_none() {
                lock(&self.copies.state).known.remove(&key);
            }
            return bytes;
        }
        if offset >= FROM_OFFSET && state.under_way < AT_ONCE {
            if state.known.len() >= MOST_KNOWN {
                state.known.clear();
            }
            state.known.insert(key, None);
            state.under_way += 1;
            let view = self.clone();
            dunlin_files::spawn("copy", move || {
                let found = view.find_copy(key, opening);
                let mut state = lock(&view.copies.state);
                state.under_way -= 1;
                match found {
                    Some(copy) => state.known.insert(key, copy),
                    None => state.known.remove(&key),
                };
            });
        }
        None
    }

    /// `None` if the server cannot tell now, as when the file was closed.
    fn find_copy(&self, (node, version): (u64, u64), opening: u64) -> Option<Option<LocalCopy>> {
        let (FileAnswer::Bytes(path), FileAnswer::Node(theirs)) = (
            self.ask(FileCall::Locate(node)).ok()?,
            self.ask(FileCall::Attributes(node)).ok()?,
        ) else {
            return None;
        };
        let candidate = self.copies.find(&path, ResolveFlags::empty()).and_then(|file| {
            let ours = stat(&file).filter(|it| it.stx_size == theirs.size && it.stx_size <= MAX_DIGESTED)?;
            // No user may be able to change it, and each change must give a new ctime.
            let is_safe = FileType::from_raw_mode(ours.stx_mode.into()) == FileType::RegularFile
                && (ours.stx_uid, ours.stx_mode & 0o022) == (0, 0)
                && local::age(local::since_1970(ours.stx_ctime)).is_some()
                && local::file_system(&file).is_some();
            Some((is_safe.then(|| open(&file))??, identity(&ours)))
        });
        let Some((file, identity)) = candidate else {
            return Some(None);
        };
        match self.ask(FileCall::Digest(opening)).ok()? {
            FileAnswer::Digest(of, digest) if of == version => {
                Some((local::digest(&file) == Ok(digest)).then_some(LocalCopy { path, identity }))
            }
            _ => None,
        }
    }
}

fn stat(file: &OwnedFd) -> Option<Statx> {
    let how = AtFlags::EMPTY_PATH | AtFlags::STATX_DONT_SYNC;
    fs::statx(file, "", how, StatxFlags::BASIC_STATS).ok()
}

fn identity(stat: &Statx) -> Identity {
    let (seconds, nanoseconds) = (stat.stx_ctime.tv_sec, stat.stx_ctime.tv_nsec);
    (
        stat.stx_dev_major,
        stat.stx_dev_minor,
        stat.stx_ino,
        seconds,
        nanoseconds,
    )
}

fn open(file: &OwnedFd) -> Option<OwnedFd> {
    let how = OFlags::NONBLOCK | OFlags::NOATIME | OFlags::CLOEXEC;
    fs::open(local::link_of(file), how, Mode::empty()).ok()
}
