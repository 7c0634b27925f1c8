//! The service's calls to the daemon, and what it does while there is none.

use super::notes::{Note, Notes};
use crate::client::callers::Caller;
use dunlin_files::errno;
use dunlin_files::local::link_of;
use dunlin_files::shm::wire::{SOCKET_NAME, ShmAnswer, ShmCall, ShmRequest, VERSION};
use dunlin_proto::frame;
use dunlin_sys::mutex::lock;
use dunlin_sys::procfs::ProcDir;
use rustix::event::PollFlags;
use rustix::fs::{self, AtFlags, Mode, OFlags};
use rustix::io::{Errno, Result};
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// After this time without a daemon, new names concern this node alone. The other nodes wait as long for a silent one.
const AWAY_AFTER: Duration = Duration::from_secs(10);
/// How long a message may pause.
const MESSAGE_WITHIN: Duration = Duration::from_secs(10);
/// How long the daemon may need for a call that fetches no pages.
const NAMES_WITHIN: Duration = Duration::from_secs(60);
/// How often to look whether the caller or the daemon is being killed.
const LOOK_EVERY: Duration = Duration::from_millis(50);

/// How a call has ended.
pub(super) enum Heard {
    /// The answer, and the connection that keeps a reservation.
    Answer(ShmAnswer, UnixStream),
    /// The daemon has died, and may have carried the call out.
    Lost,
    /// There is no daemon. The flag is set if that has lasted for [`AWAY_AFTER`].
    Nobody(bool),
}

pub(super) struct Line {
    state_dir: OwnedFd,
    notes: Arc<Notes>,
    daemon: Mutex<Option<Daemon>>,
    missed_since: Mutex<Option<Instant>>,
}

struct Daemon {
    pid: i32,
    /// Its `/proc/PID/task`.
    threads: OwnedFd,
    note: Note,
}

impl Daemon {
    fn find(pid: i32) -> io::Result<Daemon> {
        let dir = ProcDir::process(pid);
        let threads = fs::open(dir.path("task"), OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?;
        let note = Note::Daemon(pid, dir.stat()?.start_time);
        Ok(Daemon { pid, threads, note })
    }
}

impl Line {
    /// Knows the daemon of an earlier service, unless that has ended.
    pub fn new(state_dir: OwnedFd, notes: Arc<Notes>) -> Line {
        let mut daemon = None;
        for note in notes.all() {
            let Note::Daemon(pid, _) = note else { continue };
            match Daemon::find(pid) {
                Ok(found) if found.note == note => daemon = Some(found),
                _ => notes.remove(&note),
            }
        }
        Line {
            state_dir,
            notes,
            daemon: Mutex::new(daemon),
            missed_since: Mutex::default(),
        }
    }

    /// Takes the caller's process for the daemon from now on.
    pub fn meet(&self, caller: Caller) -> Result<()> {
        let (new, mut daemon) = (Daemon::find(caller.process()).map_err(errno)?, lock(&self.daemon));
        daemon.iter().for_each(|old| self.notes.remove(&old.note));
        self.notes.add(&new.note);
        *daemon = Some(new);
        *lock(&self.missed_since) = None;
        Ok(())
    }

    pub fn is_daemon(&self, caller: Caller) -> bool {
        let has_it = |it: &Daemon| fs::statat(&it.threads, caller.thread.to_string(), AtFlags::empty()).is_ok();
        lock(&self.daemon).as_ref().is_some_and(has_it)
    }

    /// A killed daemon keeps its sockets while one of its threads waits for the lock of a directory that the caller holds.
    fn is_ending(&self) -> bool {
        lock(&self.daemon)
            .as_ref()
            .is_none_or(|it| ProcDir::process(it.pid).is_exiting())
    }

    /// Fails with EINTR if the caller is being killed.
    pub fn ask(&self, caller: Caller, call: ShmCall) -> Result<Heard> {
        // The wait for pages has no limit, as in a page fault.
        let is_limited = !matches!(call, ShmCall::Open(..) | ShmCall::Read(..) | ShmCall::Change(..));
        let request = ShmRequest {
            version: VERSION,
            thread: caller.thread as i32,
            user: caller.user,
            call,
        };
        let (Ok(mut stream), began) = (self.send(&request), Instant::now()) else {
            return Ok(Heard::Nobody(self.is_long_missed()));
        };
        while !dunlin_sys::poll::until(&stream, PollFlags::IN, Instant::now() + LOOK_EVERY).unwrap_or(true) {
            match () {
                () if caller.is_killed() => return Err(Errno::INTR),
                () if self.is_ending() && self.is_long_missed() => return Err(Errno::IO),
                () if is_limited && began.elapsed() > NAMES_WITHIN => return Err(Errno::IO),
                () => {}
            }
        }
        Ok(frame::read(&mut stream).map_or(Heard::Lost, |answer| Heard::Answer(answer, stream)))
    }

    fn is_long_missed(&self) -> bool {
        lock(&self.missed_since).get_or_insert_with(Instant::now).elapsed() > AWAY_AFTER
    }

    fn send(&self, request: &ShmRequest) -> io::Result<UnixStream> {
        let mut stream = UnixStream::connect(format!("{}/{SOCKET_NAME}", link_of(&self.state_dir)))?;
        stream.set_read_timeout(Some(MESSAGE_WITHIN))?;
        stream.set_write_timeout(Some(MESSAGE_WITHIN))?;
        frame::write(&mut stream, request).map(|()| stream)
    }
}
