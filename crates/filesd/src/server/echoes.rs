//! Collects the changes of a volume for the other nodes, whose kernels report them to inotify(7). See docs/design/volumes.md.
//!
//! A program cannot add a watch without a call of its node. So a node gets changes from each of its calls on, until its daemon
//! has found no watch there.

use super::CallContext;
use super::nodes::path_of;
use super::table::{InodeEntry, Table};
use dunlin_files::control::{ECHOES_AT_ONCE, Echo, EchoKind};
use dunlin_files::wire::{EntryName, FileAnswer, FileCall, ROOT};
use dunlin_files::{DELETED, errno};
use dunlin_proto::ids::Slot;
use dunlin_sys::mutex::lock;
use rustix::fs::{self, Mode, OFlags, RenameFlags, ResolveFlags};
use rustix::io::Result;
use std::collections::{BTreeMap, HashSet, VecDeque};
use std::sync::{Mutex, OnceLock};
use std::time::{Duration, Instant};

/// How long a program may take from the last call of its inotify_add_watch(2) to the watch.
const ADDED_WITHIN: Duration = Duration::from_secs(1);
/// As many as `max_queued_events` of inotify(7).
const MOST_QUEUED: usize = 16_384;

/// It outlasts the servers of its volume, so that a handover loses no change.
#[derive(Default)]
pub(crate) struct Echoes {
    /// By holder.
    listeners: Mutex<BTreeMap<u64, Listener>>,
    /// Tells the daemon of news.
    pub wake: OnceLock<Box<dyn Fn() + Send + Sync>>,
}

struct Listener {
    node: Slot,
    called_at: Instant,
    /// A time at which the node had no watch.
    unwatched_at: Option<Instant>,
    /// The listener holds the nodes of these two.
    queued: VecDeque<Echo>,
    taken: Vec<Echo>,
    /// The nodes whose last queued change is a write.
    written: HashSet<u64>,
    /// Whether the daemon knows that it has to come.
    is_announced: bool,
}

impl Listener {
    fn may_watch(&self) -> bool {
        self.unwatched_at.is_none_or(|it| it < self.called_at + ADDED_WITHIN)
    }
}

fn release(table: Option<&Table>, holder: u64, all: impl IntoIterator<Item = Echo>) {
    let nodes = Vec::from_iter(all.into_iter().flat_map(|it| it.nodes()).map(|it| (it, 1)));
    table.inspect(|it| it.forget(holder, &nodes));
}

impl Echoes {
    pub(super) fn greet(&self, node: Slot, holder: u64) {
        let (mut all, (queued, taken, written)) = (lock(&self.listeners), Default::default());
        all.retain(|known, it| it.node != node || *known == holder);
        let new = Listener {
            node,
            called_at: Instant::now(),
            unwatched_at: None,
            queued,
            taken,
            written,
            is_announced: false,
        };
        all.entry(holder).or_insert(new).unwatched_at = None;
    }

    pub(super) fn forget(&self, holder: u64) {
        lock(&self.listeners).remove(&holder);
    }

    /// With `asks`, the daemon looks for watches on that node even if nothing changes.
    pub fn note_call(&self, holder: u64, asks: bool) {
        if let Some(it) = lock(&self.listeners).get_mut(&holder) {
            it.called_at = Instant::now();
            if asks {
                self.announce(it);
            }
        }
    }

    fn announce(&self, listener: &mut Listener) {
        if !std::mem::replace(&mut listener.is_announced, true) {
            self.wake.get().inspect(|wake| wake());
        }
    }

    /// See [`VolumeOrder::TakeEchoes`](dunlin_files::control::VolumeOrder::TakeEchoes). `table` is that of the present server.
    pub fn take(&self, table: Option<&Table>, asks: bool) -> Vec<(Slot, Vec<Echo>)> {
        let (mut due, mut done) = (Vec::new(), Vec::new());
        for (holder, it) in lock(&self.listeners).iter_mut() {
            done.push((*holder, std::mem::take(&mut it.taken)));
            it.written.clear();
            if !it.may_watch() {
                done.push((*holder, it.queued.drain(..).collect()));
            }
            it.taken.extend(it.queued.drain(..ECHOES_AT_ONCE.min(it.queued.len())));
            it.is_announced = !it.taken.is_empty() || asks && it.is_announced && it.may_watch();
            due.extend(it.is_announced.then(|| (it.node, it.taken.clone())));
        }
        done.into_iter().for_each(|(holder, all)| release(table, holder, all));
        due
    }

    /// See [`VolumeOrder::Unwatched`](dunlin_files::control::VolumeOrder::Unwatched).
    pub fn note_unwatched(&self, node: Slot, ago: Duration) {
        let mut all = lock(&self.listeners);
        all.values_mut()
            .filter(|it| it.node == node)
            .for_each(|it| it.unwatched_at = Instant::now().checked_sub(ago));
    }

    /// The holders that are to hear of a change by another one. A write to the node `written` may be queued already.
    fn audience(&self, author: u64, written: Option<u64>) -> Vec<u64> {
        let lacks = |it: &Listener| written.is_none_or(|node| !it.written.contains(&node));
        let all = lock(&self.listeners);
        all.iter()
            .filter(|(holder, it)| **holder != author && it.may_watch() && lacks(it))
            .map(|it| *it.0)
            .collect()
    }

    /// A kernel remembers each file that it watches, so only a holder of one of the nodes gets the change.
    fn queue(&self, table: &Table, holder: u64, echo: &Echo) {
        let mut all = lock(&self.listeners);
        let is_known = echo
            .nodes()
            .into_iter()
            .any(|it| it == ROOT || table.is_held_by(holder, it));
        let Some(it) = all.get_mut(&holder).filter(|_| is_known) else {
            return;
        };
        if it.queued.len() >= MOST_QUEUED {
            return;
        } else if it.queued.len() + 1 == MOST_QUEUED {
            tracing::warn!(node = %it.node, "the watches of a node miss changes of a volume, because it does not keep up");
        }
        echo.nodes()
            .into_iter()
            .for_each(|node| _ = table.hold_node(holder, node));
        match echo.kind {
            EchoKind::Written => it.written.insert(echo.node),
            _ => it.written.remove(&echo.node),
        };
        it.queued.push_back(echo.clone());
        self.announce(it);
    }
}

impl CallContext<'_> {
    /// Carries out a call by `act`, and tells the other nodes of what it has changed.
    pub(super) fn with_echo(
        &self,
        echoes: &Echoes,
        call: FileCall,
        act: impl FnOnce(FileCall) -> Result<FileAnswer>,
    ) -> Result<FileAnswer> {
        let node_of = |opening| self.table.opening(opening).ok().map(|it| it.node);
        let written = match call {
            FileCall::Write { opening, .. } | FileCall::Allocate { opening, .. } => node_of(opening),
            FileCall::Close(_) => None,
            _ if call.changes_nodes() => None,
            _ => return act(call),
        };
        let audience = echoes.audience(self.holder, written);
        if audience.is_empty() {
            // The daemon may have taken the queued write meanwhile.
            let answer = act(call);
            if let Some(node) = written {
                self.echo_to(echoes, &echoes.audience(self.holder, written), |held| {
                    self.echo_of(node, EchoKind::Written, held)
                });
            }
            return answer;
        }
        let (mut answer, mut call) = (None, Some(call));
        self.echo_to(echoes, &audience, |held| {
            let call = call.take()?;
            let (before, made) = (self.echo_before(&call, written, held), made_by(&call));
            match answer.insert(act(call)) {
                Ok(FileAnswer::Node(new) | FileAnswer::Created(new, _)) if made.is_some() => Some(Echo {
                    at: made,
                    node: new.node,
                    mode: new.mode,
                    kind: EchoKind::Made,
                }),
                result => before.filter(|_| result.is_ok()),
            }
        });
        answer.expect("the call was made")
    }

    /// `make` adds the nodes that it has held for the caller.
    fn echo_to(&self, echoes: &Echoes, audience: &[u64], make: impl FnOnce(&mut Vec<(u64, u64)>) -> Option<Echo>) {
        let mut held = Vec::new();
        if let Some(echo) = (!audience.is_empty()).then(|| make(&mut held)).flatten() {
            audience
                .iter()
                .for_each(|holder| echoes.queue(self.table, *holder, &echo));
        }
        self.table.forget(self.holder, &held);
    }

    fn echo_before(&self, call: &FileCall, written: Option<u64>, held: &mut Vec<(u64, u64)>) -> Option<Echo> {
        let mut find = |at: &EntryName| {
            self.find(at.parent, &at.name)
                .ok()
                .inspect(|it| held.push((it.node, 1)))
        };
        let (at, kind) = match call {
            FileCall::Remove { at, .. } => (at, EchoKind::Removed),
            FileCall::Rename { from, to, flags } => {
                let exchanges = flags & RenameFlags::EXCHANGE.bits() != 0;
                (
                    from,
                    EchoKind::Renamed {
                        to: to.clone(),
                        replaced: find(to).map(|it| it.node),
                        exchanges,
                    },
                )
            }
            FileCall::Change { node, change, .. } if change.size.is_some() => {
                return self.echo_of(*node, EchoKind::Written, held);
            }
            FileCall::Change { node, .. } | FileCall::SetExtended { node, .. } => {
                return self.echo_of(*node, EchoKind::Altered, held);
            }
            FileCall::Close(opening) => {
                let opening = self.table.held_opening(self.holder, *opening).ok()?;
                let was_writer = fs::fcntl_getfl(&opening.file).ok()?.intersects(OFlags::ACCMODE);
                return was_writer.then(|| self.echo_of(opening.node, EchoKind::Closed, held))?;
            }
            _ => return self.echo_of(written?, EchoKind::Written, held),
        };
        find(at).map(|it| Echo {
            at: Some(at.clone()),
            node: it.node,
            mode: it.mode,
            kind,
        })
    }

    /// A change of a file under its present name.
    fn echo_of(&self, node: u64, kind: EchoKind, held: &mut Vec<(u64, u64)>) -> Option<Echo> {
        let (file, top) = (self.table.any_node(node).ok()?, self.table.any_node(ROOT).ok()?);
        self.table.hold_node(self.holder, node).ok()?;
        held.push((node, 1));
        let mut place = || {
            let (path, base) = (path_of(&file.file).ok()?, path_of(&top.file).ok()?);
            let within = path.strip_suffix(DELETED).unwrap_or(&path).strip_prefix(&base[..])?;
            let (above, name) = within.split_at(within.iter().rposition(|it| *it == b'/')? + 1);
            let (how, resolve) = (
                OFlags::PATH | OFlags::CLOEXEC,
                ResolveFlags::IN_ROOT | ResolveFlags::NO_SYMLINKS,
            );
            let directory = fs::openat2(&top.file, above, how, Mode::empty(), resolve).map_err(errno);
            let parent = self
                .table
                .add_node(self.holder, 0, directory.and_then(InodeEntry::of).ok()?.0)
                .ok()?;
            held.push((parent, 1));
            Some(EntryName {
                parent,
                name: name.into(),
            })
        };
        let at = if node == ROOT { None } else { Some(place()?) };
        Some(Echo {
            at,
            node,
            mode: file.kind.as_raw_mode(),
            kind,
        })
    }
}

fn made_by(call: &FileCall) -> Option<EntryName> {
    match call {
        FileCall::Make { at, .. } | FileCall::Create { at, .. } => Some(at.clone()).filter(|it| !it.name.is_empty()),
        _ => None,
    }
}
