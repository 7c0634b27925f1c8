//! Tracks the writes of a running program, so that its memory can be sent before the freeze.
//!
//! The tracking uses a userfaultfd, which was made in the process and taken out of it, so the program has no descriptor
//! of it. When the [`Source`] is dropped, the last descriptor is closed and the tracking ends.

use crate::capture::Source;
use dunlin_process::error::CaptureError;
use dunlin_process::image::Plan;
use dunlin_process::memory::dirty::{Content, DirtyError, DirtyTracker, is_direct_reader};
use dunlin_process::memory::edits::PageEdit;
use dunlin_process::memory::edits::twins::Twins;
use dunlin_process::memory::runs::{Run, both, without};
use dunlin_process::space::MappingKind;
use dunlin_sys::foothold::{Foothold, take_descriptor};
use dunlin_sys::ptrace::Stopped;
use dunlin_sys::script::Script;
use dunlin_sys::uffd::Uffd;
use dunlin_sys::{PAGE, nr};
use std::io;
use std::os::unix::fs::FileExt;

/// The state of the tracking.
pub(crate) enum Writes {
    /// Writes cannot be tracked.
    Unwatched,
    /// Writes can be tracked from now on.
    Watchable(Uffd),
    /// Writes are being tracked.
    Watched(DirtyTracker, Twins),
}

/// A tracking that is no longer needed. Dropping it takes time.
pub struct Watch {
    _held: Writes,
}

/// Makes a userfaultfd in a stopped process with a foothold, and moves it to the daemon.
pub(crate) fn userfaultfd_of(thread: &Stopped, host: i32, foothold: &Foothold) -> Result<Uffd, CaptureError> {
    /// Any user may make such a userfaultfd. It does not report faults of the kernel, but write tracking reports no
    /// faults at all.
    const USER_MODE_ONLY: u64 = 1;
    const O_CLOEXEC_NONBLOCK: u64 = 0o2_004_000;
    // These calls are scripts. If this daemon dies between them, the arena tells which descriptor must be closed.
    let mut script = Script::new(&foothold.arena);
    let made = script.call("userfaultfd", nr::USERFAULTFD, &[O_CLOEXEC_NONBLOCK | USER_MODE_ONLY]);
    let answers = script.run(thread)?;
    let fd = answers.of(made);
    let taken = take_descriptor(host, fd as i32);
    let mut script = Script::new(&foothold.arena);
    script.call("close", nr::CLOSE, &[fd as u64]);
    script.run(thread)?;
    Uffd::from_fd(taken?).map_err(|source| CaptureError::Kernel {
        what: "watching its writes",
        source: source.into(),
    })
}

impl Source {
    /// Starts to track writes. A page that is read from now on is up to date unless the next [`Source::written`]
    /// returns it.
    pub fn watch_writes(&mut self) -> Result<(), CaptureError> {
        let uffd = match std::mem::replace(&mut self.writes, Writes::Unwatched) {
            Writes::Watchable(uffd) => uffd,
            Writes::Watched(..) | Writes::Unwatched => {
                return Err(CaptureError::Kernel {
                    what: "watching its writes",
                    source: "it was not prepared for that; hint: use --mode demand".into(),
                });
            }
        };
        let pagemap = self.pagemap.try_clone()?;
        let mut tracker = DirtyTracker::new(uffd, pagemap, self.host).map_err(untracked)?;
        tracker.collect_running(&demanded(&self.plan)).map_err(untracked)?;
        self.writes = Writes::Watched(tracker, Twins::default());
        Ok(())
    }

    /// The pages with content that were written since the last call, or since the tracking began. Those with [`Twins`] are
    /// left out. The destination must have read all of them again before the next call.
    pub fn written(&mut self) -> Result<Vec<Run>, CaptureError> {
        let regions = demanded(&self.plan);
        let (tracker, twins) = self.writes.tracked()?;
        twins.round(&self.memory, || {
            let found = tracker.collect_running(&regions).map_err(untracked)?;
            let unwritten = runs(found.iter().filter(|c| !c.written));
            self.inherited = both(&self.inherited, &unwritten);
            Ok((runs(found.iter().filter(|c| c.written)), unwritten))
        })
    }

    /// The parts of `regions` that must be read again: all but the pages with content that were not written since the
    /// last call. `regions` are the present ones. Call this only while the program is stopped.
    pub fn stale(&mut self, regions: &[Run]) -> Result<Vec<Run>, CaptureError> {
        if self.reads_directly() && self.inherited.is_empty() {
            return Ok(regions.to_vec());
        }
        let clean = self.writes.tracked()?.0.unwritten(regions).map_err(untracked)?;
        // A shared page is copied before it is pinned for writing, and the tracking sees that.
        if self.reads_directly() {
            return Ok(without(regions, &both(&clean, &self.inherited)));
        }
        Ok(self.writes.tracked()?.1.stale(&self.memory, regions, &clean))
    }

    /// Whether the pages that [`Source::written`] has returned may get twins at its next call.
    pub fn expects_twins(&self) -> bool {
        matches!(&self.writes, Writes::Watched(_, twins) if twins.expects_more())
    }

    /// The edits that bring some of the [stale](Source::stale) pages up to date at the destination.
    pub fn take_edits(&mut self) -> Vec<PageEdit> {
        self.writes
            .tracked()
            .map_or(Vec::new(), |(_, twins)| twins.take_edits())
    }

    /// The pages that were sent as [forked memory](super::forked), and are not known to have changed since.
    pub fn inherited(&self) -> &[Run] {
        &self.inherited
    }

    /// Whether the process can read a file with O_DIRECT, or by Linux AIO in a view. The kernel then writes to pinned
    /// pages, which the tracking does not see. So only inherited pages are known to be up to date.
    pub fn reads_directly(&self) -> bool {
        let mut all = self.plan.image.files.descriptions.iter();
        matches!(&self.writes, Writes::Watched(tracker, _) if tracker.may_miss_writes())
            || all.any(|description| is_direct_reader(description.flags))
    }

    /// Whether the address space still exists. It ends with the process, or when the process executes another program.
    pub fn has_memory(&self) -> bool {
        // For a living address space, the kernel returns an entry for every address. For a dead one it returns none.
        self.pagemap.read_at(&mut [0; 8], 0).is_ok_and(|n| n == 8)
    }

    /// Drops the error of a step if the address space has ended. The move finds that out before its freeze.
    pub fn unless_ended<T: Default, E>(&mut self, step: impl FnOnce(&mut Source) -> Result<T, E>) -> Result<T, E> {
        match step(self) {
            Err(_) if !self.has_memory() => Ok(T::default()),
            result => result,
        }
    }

    /// Whether writes are being tracked.
    pub fn is_sent_ahead(&self) -> bool {
        matches!(self.writes, Writes::Watched(..))
    }

    /// Lets the process run on without its foothold, and returns a tracker for its writes. That has protected nothing yet.
    pub fn into_tracker(mut self) -> Option<DirtyTracker> {
        let writes = std::mem::replace(&mut self.writes, Writes::Unwatched);
        let (pagemap, host) = (self.pagemap.try_clone(), self.host);
        self.abandon();
        match writes {
            Writes::Watchable(uffd) => DirtyTracker::new(uffd, pagemap.ok()?, host).ok(),
            Writes::Watched(..) | Writes::Unwatched => None,
        }
    }

    /// Takes the tracking out, to be dropped after the freeze. Ending it takes time for every page.
    pub fn take_watch(&mut self) -> Watch {
        Watch {
            _held: std::mem::replace(&mut self.writes, Writes::Unwatched),
        }
    }
}

impl Writes {
    fn tracked(&mut self) -> Result<(&mut DirtyTracker, &mut Twins), CaptureError> {
        match self {
            Writes::Watched(tracker, twins) => Ok((tracker, twins)),
            Writes::Watchable(_) | Writes::Unwatched => Err(CaptureError::Kernel {
                what: "asking for its writes",
                source: io::Error::other("nobody watched").into(),
            }),
        }
    }
}

fn untracked(error: DirtyError) -> CaptureError {
    CaptureError::Kernel {
        what: "watching its writes",
        source: error.into(),
    }
}

/// The regions of a process that are served on demand.
pub fn demanded(plan: &Plan) -> Vec<Run> {
    let anonymous = plan.image.space.mappings.iter();
    let anonymous = anonymous.filter(|m| m.kind == MappingKind::Anonymous);
    anonymous.map(|m| (m.start, (m.end - m.start) / PAGE)).collect()
}

fn runs<'a>(content: impl Iterator<Item = &'a Content>) -> Vec<Run> {
    content.map(|c| (c.start, c.pages)).collect()
}
