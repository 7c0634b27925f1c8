//! Handles whose offset processes of other nodes use too. See docs/design/files.md.
//!
//! The offset is that of the description at the server, where read(2) and write(2) use it. The kernel here has a copy,
//! and answers lseek(2) from that alone. So a copy that has changed by itself means a seek. A read of a cached file or of a
//! directory changes only the copy, and so counts as one.

use super::View;
use super::anchor::Anchor;
use super::callers::Caller;
use dunlin_files::barrier::Raised;
use dunlin_files::local::{awaited_call, offset_in};
use dunlin_files::wire::{FileAnswer, FileCall, OWN_OFFSET};
use dunlin_sys::leases::Strength;
use dunlin_sys::mutex::lock;
use dunlin_sys::nr;
use dunlin_sys::procfs::{ProcDir, parse_call};
use dunlin_sys::rights::Rights;
use dunlin_sys::stall::unless_stalled;
use rustix::io::{Errno, Result};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

pub(super) struct SharedOffset {
    opening: u64,
    is_directory: bool,
    /// `None` while no process is known to have the description.
    anchor: Mutex<Option<Arc<Anchor>>>,
    /// Locked during each call that uses the offset. It must be free while the anchor waits for the kernel.
    copy: Mutex<Replica>,
    /// Locked while the copy is compared with the server's offset.
    comparing: Mutex<()>,
    /// Counts the beginning and the end of each read and write.
    steps: AtomicU64,
    /// Whether the server's offset has changed from here since the last barrier.
    is_changed: AtomicBool,
    /// Whether a descriptor was closed since the last search for users.
    pub was_closed: AtomicBool,
    /// The lease of which the server knows.
    lease: Mutex<Strength>,
    _barrier: Raised,
}

/// What the kernel's copy of the offset is, unless a program has sought.
#[derive(Default)]
struct Replica {
    /// `None` if the server does not have the offset yet.
    known: Option<u64>,
    /// A value that the anchor has set, before or after a program's call.
    set: Option<u64>,
    is_being_set: bool,
    /// The last write, if its call sets the copy only at its end and does not lock it: the thread and the call's number.
    unlocked: Option<(i32, i64)>,
}

impl Replica {
    fn is_seek(&self, found: u64) -> bool {
        ![self.known, self.set].contains(&Some(found))
    }

    fn becomes(&mut self, value: u64) {
        (self.known, self.set) = (Some(value), self.set.filter(|_| self.is_being_set));
    }

    /// Whether `found` may be from before a write that is still under way.
    fn is_outdated(&self, found: u64) -> bool {
        self.unlocked.is_some_and(|(thread, number)| {
            let text = ProcDir::process(thread).text("syscall").unwrap_or_default();
            self.is_seek(found) && (text.starts_with("running") || parse_call(&text).is_some_and(|it| it.0 == number))
        })
    }
}

/// A system call that uses the offset of a description.
pub(super) struct OffsetUse {
    shared: Arc<SharedOffset>,
    descriptor: i32,
    /// Its number, if it does not lock the offset.
    unlocked: Option<i64>,
}

/// The descriptor whose offset a call uses, and whether the call locks it. FUSE does not tell read(2) from pread(2).
///
/// Any other call reads at the position that it names, and leaves a copy that looks like a seek. sendfile(2) needs that,
/// because it reads more than it sends.
fn use_by((number, arguments): (i64, [u64; 6]), writes: bool) -> Option<(u64, bool)> {
    match (number, arguments) {
        (nr::READ | nr::READV | nr::WRITE | nr::WRITEV, [descriptor, ..])
        | (nr::PREADV2 | nr::PWRITEV2, [descriptor, _, _, u64::MAX, ..]) => Some((descriptor, true)),
        (nr::SENDFILE, [descriptor, ..]) | (nr::SPLICE | nr::COPY_FILE_RANGE, [_, _, descriptor, 0, ..]) if writes => {
            Some((descriptor, false))
        }
        _ => None,
    }
}

impl View {
    /// See [`Order::ShareOffset`](dunlin_files::control::Order::ShareOffset).
    pub fn share_offset(self: &Arc<Self>, handle: u64, user: (i32, i32), is_newer: bool) -> Result<()> {
        let anchor = Arc::new(Anchor::start(user)?);
        let (lease, mut state) = (anchor.lease()?.filter(|_| !is_newer), self.state());
        let open = state.handles.get_mut(&handle).ok_or(Errno::BADF)?;
        let opening = open.opening.ok_or(Errno::BADF)?;
        let is_directory = open.is_writer.is_none();
        let shared = open.offset.get_or_insert_with(|| {
            Arc::new(SharedOffset {
                opening,
                is_directory,
                anchor: Mutex::default(),
                copy: Mutex::new(Replica {
                    known: (!is_newer).then_some(0),
                    ..Replica::default()
                }),
                comparing: Mutex::default(),
                steps: AtomicU64::new(0),
                is_changed: AtomicBool::new(false),
                was_closed: AtomicBool::new(false),
                lease: Mutex::new(lease.unwrap_or(Strength::None)),
                _barrier: self.barrier.raise(),
            })
        });
        let shared = shared.clone();
        state.shared_offsets.insert(handle);
        let (view, is_followed) = (self.clone(), std::mem::replace(&mut state.follows_offsets, true));
        drop(state);
        let anchor = lock(&shared.anchor).get_or_insert(anchor).clone();
        if !is_followed {
            dunlin_files::spawn("offsets", move || view.follow_offsets());
        }
        self.compare(&shared, &anchor, |_| true)?;
        self.compare_lease(&shared, &anchor, false)
    }

    /// `None` if a request of the kernel is for the position that it names.
    pub(super) fn offset_use(&self, caller: Caller, handle: u64, writes: bool) -> Option<OffsetUse> {
        let shared = self.state().handles.get(&handle)?.offset.clone()?;
        let call = awaited_call(caller.thread as i32)?;
        let (descriptor, locks) = use_by(call, writes)?;
        Some(OffsetUse {
            shared,
            descriptor: descriptor as i32,
            unlocked: (!locks).then_some(call.0),
        })
    }

    /// Makes a read or a write at the server's offset. `at` is the position that the kernel has named.
    pub(super) fn call_at_offset(
        &self,
        (caller, rights): (Caller, Option<Rights>),
        (used, at): (OffsetUse, u64),
        mut call: FileCall,
        done: impl FnOnce(&View, Result<FileAnswer>),
    ) {
        let (shared, thread, began) = (&used.shared, caller.thread as i32, Instant::now());
        // The description was on its way through a socket when its users were searched.
        if let anchor @ None = &mut *lock(&shared.anchor) {
            *anchor = Anchor::start((caller.process(), used.descriptor)).ok().map(Arc::new);
        }
        let mut copy = loop {
            match shared.copy.try_lock() {
                Ok(copy) => break copy,
                Err(_) if caller.cannot_wait(began, &self.daemon) => return done(self, Err(Errno::INTR)),
                Err(_) => std::thread::sleep(Duration::from_micros(200)),
            }
        };
        let appends = matches!(call, FileCall::Write { offset: None, .. });
        let copy_now = || used.unlocked.and_then(|_| offset_in(thread, used.descriptor));
        let mut done = Some(done);
        shared.steps.fetch_add(1, SeqCst);
        if !appends && copy.is_seek(at) && copy_now().is_none_or(|now| copy.is_seek(now)) {
            let (opening, seek) = (shared.opening, Some(at));
            self.call(caller, None, FileCall::Offset { opening, seek }, |view, result| {
                result.is_err().then(|| done.take().map(|done| done(view, result)));
            });
        }
        if let FileCall::Read { offset, .. }
        | FileCall::Write {
            offset: Some(offset), ..
        } = &mut call
        {
            *offset = OWN_OFFSET;
        }
        if let Some(done) = done {
            shared.is_changed.store(true, SeqCst);
            self.call(caller, rights, call, |view, result| {
                match &result {
                    Ok(FileAnswer::Bytes(bytes)) => copy.becomes(at + bytes.len() as u64),
                    Ok(FileAnswer::Number(length)) => copy.becomes(at.saturating_add(*length)),
                    _ if appends => {}
                    _ => copy.becomes(at),
                }
                copy.unlocked = used.unlocked.map(|number| (thread, number));
                done(view, result);
            });
        }
        shared.steps.fetch_add(1, SeqCst);
    }

    /// Returns when the other nodes know what programs here have done with their offsets.
    pub(super) fn settle_offsets(self: &Arc<Self>) {
        self.for_each_offset(|view, shared, anchor| {
            view.compare(shared, anchor, |_| false)?;
            if shared.is_changed.swap(false, SeqCst) {
                view.lanes.ask(None, FileCall::SettleOffsets, &mut || false)?;
            }
            Ok(())
        });
    }

    /// Keeps the copies up to date, for as long as there are any.
    fn follow_offsets(self: &Arc<Self>) {
        const RETRY_AFTER: Duration = Duration::from_secs(1);
        let mut confirmed = 0;
        loop {
            let mut state = self.state();
            state.follows_offsets = !state.shared_offsets.is_empty();
            if !state.follows_offsets {
                return;
            }
            drop(state);
            let (round, offsets) = match self.lanes.ask(None, FileCall::AwaitOffsets(confirmed), &mut || false) {
                Ok(FileAnswer::Offsets(round, offsets)) => (round, Arc::new(offsets)),
                _ => {
                    std::thread::sleep(RETRY_AFTER);
                    (0, Arc::default())
                }
            };
            self.for_each_offset(move |view, shared, anchor| {
                let theirs = offsets.iter().find(|(opening, _)| *opening == shared.opening);
                view.compare(shared, anchor, |own| theirs.is_some_and(|it| it.1 != own))?;
                view.compare_lease(shared, anchor, true)
            });
            confirmed = round;
        }
    }

    /// Also lets go of the descriptions that no process has any more. One that is stalled is left out.
    fn for_each_offset(
        self: &Arc<Self>,
        work: impl Fn(&View, &SharedOffset, &Anchor) -> Result<()> + Clone + Send + 'static,
    ) {
        let state = self.state();
        let shared = state.shared_offsets.iter();
        let all = Vec::from_iter(shared.filter_map(|handle| state.handles.get(handle)?.offset.clone()));
        drop(state);
        for shared in all {
            let Some(anchor) = lock(&shared.anchor).clone() else {
                continue;
            };
            let (view, work) = (self.clone(), work.clone());
            unless_stalled(anchor.thread, move || {
                // A program may seek just before its last close(2).
                let is_unused = match shared.is_directory {
                    // FUSE reports only its last close(2), and no read brings its anchor back.
                    true => anchor.is_alone().unwrap_or_else(|| !anchor.is_in_use()),
                    false => shared.was_closed.swap(false, SeqCst) && !anchor.is_in_use(),
                };
                if let Err(error) = work(&view, &shared, &anchor) {
                    tracing::debug!(set = ?view.set, %error, "a shared offset is lost");
                }
                lock(&shared.anchor).take_if(|_| is_unused);
            });
        }
    }

    /// Tells the server what a program has done with its lease. With `breaks`, tells the program of a process that waits there.
    fn compare_lease(&self, shared: &SharedOffset, anchor: &Anchor, breaks: bool) -> Result<()> {
        let mut told = lock(&shared.lease);
        let Some(held) = anchor.lease()?.filter(|held| *held.max(&told) > Strength::None) else {
            return Ok(());
        };
        let FileAnswer::Lease(allowed) = self.ask(FileCall::Lease(shared.opening, (held != *told).then_some(held)))?
        else {
            return Err(Errno::IO);
        };
        *told = held;
        if breaks && allowed < held {
            anchor.break_lease(allowed);
        }
        Ok(())
    }

    /// Tells the server of a seek. Otherwise takes the server's offset, if `differs` says that of the copy.
    fn compare(&self, shared: &SharedOffset, anchor: &Anchor, differs: impl Fn(u64) -> bool) -> Result<()> {
        let _comparing = lock(&shared.comparing);
        let (mut copy, found, steps) = loop {
            let (steps, found) = (shared.steps.load(SeqCst), anchor.offset()?);
            let copy = lock(&shared.copy);
            match shared.steps.load(SeqCst) - steps {
                0 => break (copy, found, steps),
                // The last call was ending.
                1 => {}
                // A call since then has told of any seek. Only the server's offset means anything while calls go on.
                _ => return Ok(()),
            }
        };
        let (opening, seek) = (shared.opening, copy.is_seek(found).then_some(found));
        if copy.is_outdated(found) || seek.is_none() && !differs(found) {
            return Ok(());
        }
        let FileAnswer::Number(theirs) = self.ask(FileCall::Offset { opening, seek })? else {
            return Err(Errno::IO);
        };
        shared.is_changed.fetch_or(seek.is_some(), SeqCst);
        copy.becomes(found);
        copy.unlocked = None;
        if theirs == found {
            return Ok(());
        }
        (copy.set, copy.is_being_set) = (Some(theirs), true);
        drop(copy);
        let is_set = anchor.replace(found, theirs) == Ok(true);
        let mut copy = lock(&shared.copy);
        copy.is_being_set = false;
        if !is_set {
            copy.set = None;
        } else if shared.steps.load(SeqCst) == steps {
            copy.becomes(theirs);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_calls_without_a_position_use_the_offset() {
        let used = |number, fourth, writes| use_by((number, [3, 0, 4, fourth, 0, 0]), writes);
        assert_eq!(used(nr::READ, 9, false), Some((3, true)));
        assert_eq!(used(nr::PREAD64, 0, false), None);
        assert_eq!(
            [u64::MAX, 0].map(|at| used(nr::PWRITEV2, at, true)),
            [Some((3, true)), None]
        );
        assert_eq!(
            [0, 0x1000].map(|at| used(nr::SPLICE, at, true)),
            [Some((4, false)), None]
        );
        assert_eq!(used(nr::SENDFILE, 9, false), None);
    }
}
