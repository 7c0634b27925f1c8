//! Holds up open(2) of some files on this machine, by fanotify(7). The service and its daemon always pass.
//!
//! Block a file first, and then ask for its [holders](dunlin_sys::holders). So a process is either found or held up.

use crate::daemon::Daemon;
use dunlin_files::local::{Inode, awaited_call, link_of, stat_at};
use dunlin_sys::fanotify::{AccessKind, AccessWatch, FileAccess};
use dunlin_sys::holders::{Access, Descriptor, FileId};
use dunlin_sys::mutex::lock;
use dunlin_sys::nr;
use dunlin_sys::procfs::{self, ProcDir};
use rustix::event::{EventfdFlags, PollFd, PollFlags, Timespec, eventfd, poll};
use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;
use std::collections::HashSet;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};

/// A thread that was let through has its descriptor after this time.
const OPENS_WITHIN: Duration = Duration::from_secs(1);
/// The kernel does not announce that a waiting thread was killed.
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// All waiting threads go on when this is dropped.
pub(crate) struct OpenBlocker {
    /// The blocker's thread closes the group, because that waits for a grace period of the kernel.
    group: Weak<AccessWatch>,
    shared: Arc<Shared>,
}

struct Shared {
    access: Access,
    daemon: Arc<Daemon>,
    bell: OwnedFd,
    on_wait: Box<dyn Fn(FileId, i32) + Send + Sync>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    files: HashSet<FileId>,
    /// Whether calls fail with EPERM, in place of waiting.
    refuses: bool,
    waiting: Vec<(FileId, FileAccess)>,
    /// The threads that were let through, and may not show their descriptors yet.
    admitted: Vec<(FileId, i32, Instant)>,
    ends_at: Option<Instant>,
    before_others: Option<Arc<dyn Fn(Inode) + Send + Sync>>,
}

impl OpenBlocker {
    /// Only the calls that ask for this access will wait.
    pub fn start(access: Access, daemon: Arc<Daemon>) -> io::Result<OpenBlocker> {
        OpenBlocker::start_with(access, daemon, |_, _| {})
    }

    /// `on_wait` hears of each thread that begins to wait, with its file. It must not block.
    pub fn start_with(
        access: Access,
        daemon: Arc<Daemon>,
        on_wait: impl Fn(FileId, i32) + Send + Sync + 'static,
    ) -> io::Result<OpenBlocker> {
        let (group, bell) = (
            Arc::new(AccessWatch::new()?),
            eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?,
        );
        let shared = Arc::new(Shared {
            access,
            daemon,
            bell,
            on_wait: Box::new(on_wait),
            state: Mutex::default(),
        });
        let blocker = OpenBlocker {
            group: Arc::downgrade(&group),
            shared: shared.clone(),
        };
        dunlin_sys::threads::spawn("open blocker", move || shared.run(&group)).map(|_| blocker)
    }

    /// The calls that would write will fail, but only while it [is active](OpenBlocker::set_active). All files must be on the
    /// file system of `top`. For a directory, its files are meant.
    pub fn start_refusing(daemon: Arc<Daemon>, top: &OwnedFd) -> io::Result<OpenBlocker> {
        let blocker = OpenBlocker::start(Access::Write, daemon)?;
        lock(&blocker.shared.state).refuses = true;
        blocker.set_active(top, false)?;
        Ok(blocker)
    }

    /// Its time does not grow with the number of files.
    pub fn set_active(&self, top: &OwnedFd, is_active: bool) -> io::Result<()> {
        self.group()?.pass_opens(top, !is_active)
    }

    /// The calls that ask for another access will wait until `work` has returned.
    pub fn before_others(&self, work: Arc<dyn Fn(Inode) + Send + Sync>) {
        lock(&self.shared.state).before_others = Some(work);
    }

    /// Fails if the kernel lacks fanotify's permission events.
    pub fn block(&self, file: &OwnedFd) -> io::Result<()> {
        lock(&self.shared.state).files.insert(identify(file)?);
        self.group()?.hold_opens(file, true)
    }

    /// The same, and its reads count as [other calls](OpenBlocker::before_others).
    pub fn block_with_reads(&self, file: &OwnedFd) -> io::Result<()> {
        lock(&self.shared.state).files.insert(identify(file)?);
        self.group()?.hold_opens_and_reads(file)
    }

    pub fn unblock(&self, id: FileId, file: &OwnedFd) {
        let Ok(group) = self.group() else { return };
        let _ = group.hold_opens(file, false);
        let mut state = lock(&self.shared.state);
        state.files.remove(&id);
        let freed = Vec::from_iter(state.waiting.extract_if(.., |it| it.0 == id));
        freed.iter().for_each(|(_, event)| state.admit(&group, id, event));
    }

    /// How many threads wait for a file.
    pub fn waiting(&self, file: FileId) -> u32 {
        lock(&self.shared.state)
            .waiting
            .iter()
            .filter(|it| it.0 == file)
            .count() as u32
    }

    /// The file for which a thread waits.
    pub fn awaited_by(&self, thread: i32) -> Option<FileId> {
        lock(&self.shared.state)
            .waiting
            .iter()
            .find(|it| it.1.tid == thread)
            .map(|it| it.0)
    }

    /// Ends the wait of a thread with EPERM. Returns whether it has waited.
    pub fn deny(&self, thread: i32) -> bool {
        let found = lock(&self.shared.state)
            .waiting
            .extract_if(.., |it| it.1.tid == thread)
            .next();
        let denied = found
            .zip(self.group().ok())
            .map(|((_, event), group)| group.answer(&event, false));
        denied.is_some()
    }

    /// Whether a thread has just been let through, so that /proc may not show its descriptor yet.
    pub fn has_admitted(&self, file: FileId) -> bool {
        let is_opening = |thread| {
            let text = ProcDir::process(thread).text("syscall").unwrap_or_default();
            text.starts_with("running") || procfs::parse_call(&text).is_some_and(|it| asks_for(self.shared.access, it))
        };
        let mut state = lock(&self.shared.state);
        state
            .admitted
            .retain(|(_, thread, since)| since.elapsed() < OPENS_WITHIN && is_opening(*thread));
        state.admitted.iter().any(|it| it.0 == file)
    }

    /// Ends all blocks at this time.
    pub fn end_at(&self, time: Instant) {
        lock(&self.shared.state).ends_at = Some(time);
        let _ = rustix::io::write(&self.shared.bell, &1u64.to_ne_bytes());
    }

    fn group(&self) -> io::Result<Arc<AccessWatch>> {
        self.group.upgrade().ok_or(io::ErrorKind::TimedOut.into())
    }
}

impl Drop for OpenBlocker {
    fn drop(&mut self) {
        self.end_at(Instant::now());
    }
}

impl Shared {
    fn run(&self, group: &Arc<AccessWatch>) {
        let (mut next_look, mut is_logged) = (None::<Instant>, false);
        loop {
            let (mut state, now) = (lock(&self.state), Instant::now());
            if state.ends_at.is_some_and(|end| end <= now) {
                break;
            }
            if next_look.take_if(|due| *due <= now).is_some() {
                state.waiting.retain(|(_, it)| !ProcDir::process(it.tid).is_exiting());
                if let Some((_, first)) = state.waiting.first().filter(|_| !is_logged) {
                    let file = std::fs::read_link(link_of(&first.file)).unwrap_or_default();
                    tracing::warn!(
                        thread = first.tid,
                        ?file,
                        "a program waits for a file that another node has mapped or is taking over"
                    );
                }
                is_logged = !state.waiting.is_empty();
            }
            next_look = next_look.or((!state.waiting.is_empty()).then(|| now + LOOK_EVERY));
            let left = next_look
                .into_iter()
                .chain(state.ends_at)
                .min()
                .and_then(|due| Timespec::try_from(due - now).ok());
            drop(state);
            let _ = poll(
                &mut [
                    PollFd::new(group, PollFlags::IN),
                    PollFd::new(&self.bell, PollFlags::IN),
                ],
                left.as_ref(),
            );
            match group.take_any() {
                Some(event) => self.decide(group, event),
                None => _ = rustix::io::read(&self.bell, &mut [0; 8]),
            }
        }
        // The close of the group would allow the calls that are still queued. The queue has fewer events than bytes.
        let queued =
            std::iter::from_fn(|| group.take_any()).take(rustix::io::ioctl_fionread(group).unwrap_or(0) as usize);
        queued.for_each(|event| self.decide(group, event));
        let waiting = &mut lock(&self.state).waiting;
        waiting.drain(..).for_each(|(_, event)| group.answer(&event, true));
    }

    fn decide(&self, group: &Arc<AccessWatch>, event: FileAccess) {
        let is_ours = ProcDir::process(event.tid)
            .status()
            .is_ok_and(|it| self.daemon.is_ours(it.tgid));
        let is_meant = || {
            event.kind == AccessKind::Opens
                && (self.access == Access::Any || awaited_call(event.tid).is_some_and(|it| asks_for(self.access, it)))
        };
        let Some(file) = identify(&event.file).ok().filter(|_| !is_ours && is_meant()) else {
            let Some(work) = lock(&self.state).before_others.clone().filter(|_| !is_ours) else {
                return group.answer(&event, true);
            };
            let group = group.clone();
            return crate::reactor::now("opener", move || {
                stat_at(&event.file, b"").iter().for_each(|it| work(Inode::of(it)));
                group.answer(&event, true);
            });
        };
        let mut state = lock(&self.state);
        if state.refuses {
            return group.answer(&event, false);
        }
        match state.files.contains(&file) {
            true => {
                let thread = event.tid;
                state.waiting.push((file, event));
                drop(state);
                (self.on_wait)(file, thread);
            }
            false => state.admit(group, file, &event),
        }
    }
}

impl State {
    fn admit(&mut self, group: &AccessWatch, file: FileId, event: &FileAccess) {
        self.admitted.retain(|it| it.2.elapsed() < OPENS_WITHIN);
        self.admitted.push((file, event.tid, Instant::now()));
        group.answer(event, true);
    }
}

pub(super) fn identify(file: impl AsFd) -> Result<FileId, Errno> {
    Descriptor::own(file).map(|it| it.file).ok_or(Errno::IO)
}

/// Opens a file again with O_PATH. That keeps no lock, and is no holder.
pub(super) fn locate(file: &OwnedFd) -> Result<OwnedFd, Errno> {
    rustix::fs::open(link_of(file), OFlags::PATH | OFlags::CLOEXEC, Mode::empty())
}

/// Whether a system call may open a file with this access. The flags of openat2(2) are in memory that its caller can stall.
fn asks_for(access: Access, (number, arguments): (i64, [u64; 6])) -> bool {
    let flags = match number {
        nr::OPEN => OFlags::from_bits_retain(arguments[1] as u32),
        nr::OPENAT | nr::OPEN_BY_HANDLE_AT => OFlags::from_bits_retain(arguments[2] as u32),
        nr::CREAT => OFlags::WRONLY,
        other => return other == nr::OPENAT2,
    };
    access.includes(!flags.contains(OFlags::WRONLY), flags.intersects(OFlags::ACCMODE))
}
