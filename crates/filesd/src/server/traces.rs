//! Collects what other nodes change in the file root, until the daemon takes it to init's record. Init sees these changes
//! too, but cannot tell them from those of the machine's own processes. See docs/design/own-files.md.

use super::CallContext;
use super::nodes::path_of;
use crate::daemon::Daemon;
use dunlin_files::control::Wish;
use dunlin_files::local::stat_at;
use dunlin_files::wire::{EntryName, FileAnswer, FileCall};
use dunlin_proto::traces::{Marks, RemoteTraces, Trace};
use dunlin_sys::mutex::lock;
use rustix::fs::{FileType, OFlags, RenameFlags};
use rustix::io::Result;
use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::PathBuf;
use std::sync::{Arc, Mutex};

/// How many bytes of paths wait for a daemon. Beyond that, it only learns that a user has changed too much.
const MAX_BYTES: usize = 8 << 20;

pub(crate) struct Traces {
    daemon: Arc<Daemon>,
    waiting: Mutex<Waiting>,
}

#[derive(Default)]
struct Waiting {
    by_user: BTreeMap<u32, BTreeMap<OsString, Marks>>,
    bytes: usize,
    is_announced: bool,
}

impl Traces {
    pub(super) fn new(daemon: Arc<Daemon>) -> Traces {
        let waiting = Mutex::default();
        Traces { daemon, waiting }
    }

    /// See [`Order::TakeTraces`](dunlin_files::control::Order::TakeTraces).
    pub fn take(&self) -> Vec<RemoteTraces> {
        let waiting = std::mem::take(&mut *lock(&self.waiting));
        let of_user = |(user, paths): (u32, BTreeMap<OsString, Marks>)| RemoteTraces {
            user,
            traces: paths.into_iter().map(|(path, marks)| Trace::new(path, marks)).collect(),
        };
        waiting.by_user.into_iter().map(of_user).collect()
    }

    fn add(&self, user: u32, changes: Vec<(PathBuf, Marks)>) {
        let mut guard = lock(&self.waiting);
        let waiting = &mut *guard;
        let paths = waiting.by_user.entry(user).or_default();
        for (path, marks) in changes {
            let (path, marks) = match waiting.bytes < MAX_BYTES {
                true => (path.into_os_string(), marks),
                false => ("/".into(), Marks::CROWDED),
            };
            waiting.bytes += if paths.contains_key(&path) { 0 } else { path.len() };
            let known = paths.entry(path).or_default();
            *known = known.then(marks);
        }
        let is_announced = std::mem::replace(&mut waiting.is_announced, true);
        drop(guard);
        if !is_announced && !self.daemon.wish(Wish::Traces) {
            lock(&self.waiting).is_announced = false;
        }
    }
}

impl CallContext<'_> {
    /// Answers a call, and notes what it has changed.
    pub(super) fn answer_traced(
        &self,
        traces: Option<&Traces>,
        call: FileCall,
        answer: impl FnOnce(FileCall) -> Result<FileAnswer>,
    ) -> Result<FileAnswer> {
        let Some(traces) = traces else { return answer(call) };
        let changes = self.changes_by(&call);
        let result = answer(call);
        let is_done = matches!(&result, Ok(answer) if !matches!(answer, FileAnswer::Deferred(_)));
        if is_done && !changes.is_empty() {
            traces.add(self.rights.map_or(0, |rights| rights.user), changes);
        }
        result
    }

    /// What a call will change if it succeeds. A write needs an opening, which has left its trace.
    fn changes_by(&self, call: &FileCall) -> Vec<(PathBuf, Marks)> {
        let made = Marks::ENTERED | Marks::NEW;
        let of_node = |node: u64, marks| Some((self.path_of_node(node)?, marks));
        let changes = match call {
            FileCall::Change { node, change, .. } if change.size.is_some() => [of_node(*node, Marks::WRITTEN), None],
            FileCall::Change { node, .. } | FileCall::SetExtended { node, .. } => {
                [of_node(*node, Marks::ALTERED), None]
            }
            FileCall::Open { node, flags } if may_write(*flags) => [of_node(*node, Marks::WRITTEN), None],
            FileCall::Create { at, .. } | FileCall::Make { at, .. } if !at.name.is_empty() => {
                [self.path_of_entry(at).map(|path| (path, made)), None]
            }
            FileCall::Remove { at, .. } => [self.path_of_entry(at).map(|path| (path, Marks::REMOVED)), None],
            FileCall::Rename { from, to, flags } => {
                let arrival = |at: &EntryName| match self.is_directory(at) {
                    true => made | Marks::RENAMED,
                    false => made,
                };
                let at_old_name = match RenameFlags::from_bits_retain(*flags).contains(RenameFlags::EXCHANGE) {
                    true => arrival(to),
                    false => Marks::REMOVED,
                };
                [
                    self.path_of_entry(from).map(|path| (path, at_old_name)),
                    self.path_of_entry(to).map(|path| (path, arrival(from))),
                ]
            }
            _ => [None, None],
        };
        changes.into_iter().flatten().collect()
    }

    fn path_of_node(&self, node: u64) -> Option<PathBuf> {
        let path = path_of(&self.table.node(self.holder, node).ok()?.file).ok()?;
        Some(OsString::from_vec(path).into())
    }

    fn path_of_entry(&self, at: &EntryName) -> Option<PathBuf> {
        Some(self.path_of_node(at.parent)?.join(OsStr::from_bytes(&at.name)))
    }

    fn is_directory(&self, at: &EntryName) -> bool {
        let directory = self.directory(at.parent, &at.name);
        let stat = directory.and_then(|directory| stat_at(&directory.file, &at.name));
        stat.is_ok_and(|stat| FileType::from_raw_mode(stat.stx_mode.into()) == FileType::Directory)
    }
}

fn may_write(flags: u32) -> bool {
    OFlags::from_bits_retain(flags).intersects(OFlags::WRONLY | OFlags::RDWR | OFlags::TRUNC)
}
