//! Keeps a running process from closing a descriptor while the daemon has a copy of it.
//!
//! A copy by pidfd_getfd(2) is the same open file description. If it outlived the program's close(2), it would keep a lock,
//! a port or an epoll watch, and hold back an end of file. So a process is *halted* before the first copy, and runs on when
//! the last one is closed. See docs/design/descriptors.md.

mod queues;
mod tracer;

pub use queues::Queues;
pub use tracer::receiving_all;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::io;
use std::time::Duration;
use tracer::{Halt, Knowledge};

/// How long a process is halted before it gets a turn. The shortest freeze is longer.
const SLICE: Duration = Duration::from_millis(2);
/// A slice grows with the time that its halt took to begin, up to this.
const LONGEST_SLICE: Duration = Duration::from_millis(50);
/// Stopping a thread takes about so long. A slice grows by that, or a halt of many threads would do little else.
const SLICE_PER_THREAD: Duration = Duration::from_micros(50);

/// The halts that one thread of the daemon has asked for. They end when this is dropped.
///
/// The default halts nobody, as is right for the processes of a freeze.
#[derive(Default)]
pub struct Halts {
    are_needed: Cell<bool>,
    /// In the order in which they began.
    lasting: RefCell<Vec<Halt>>,
    /// What the last halt of each process has found out, by its PID on this machine.
    known: RefCell<BTreeMap<i32, Knowledge>>,
}

impl Halts {
    /// For processes that run.
    pub fn of_running() -> Halts {
        let halts = Halts::default();
        halts.are_needed.set(true);
        halts
    }

    /// Does `work` on processes that run. None is halted afterwards.
    pub fn while_running<T>(&self, work: impl FnOnce() -> T) -> T {
        let were_needed = self.are_needed.replace(true);
        let result = self.scope(work);
        self.are_needed.set(were_needed);
        result
    }

    /// Halts the process with this PID on this machine, unless it is halted or has ended. Call it before each copy.
    pub fn add(&self, host: i32) -> io::Result<()> {
        let holds_it = |halt: &Halt| halt.host == host && !halt.has_expired();
        if !self.are_needed.get() || host == std::process::id() as i32 || self.lasting.borrow().iter().any(holds_it) {
            return Ok(());
        }
        let known = self.known.borrow_mut().remove(&host).unwrap_or_default();
        self.lasting.borrow_mut().push(Halt::begin(host, known)?);
        Ok(())
    }

    /// Ends the halts that begin in `work`, which must close its copies.
    pub fn scope<T>(&self, work: impl FnOnce() -> T) -> T {
        let earlier = self.lasting.borrow().len();
        let result = work();
        self.end_from(earlier);
        result
    }

    /// Lets all processes run on. The caller must have no copy.
    pub fn end(&self) {
        self.end_from(0);
    }

    /// The same if a process has been halted for a slice. It then runs for as long, before this returns.
    pub fn give_turn(&self) {
        // Where each halt waits for a CPU, short slices would leave no time for the work.
        let slice_of = |halt: &Halt| (SLICE + SLICE_PER_THREAD * halt.threads).max(halt.cost.min(LONGEST_SLICE));
        let lasting = self.lasting.borrow();
        let used = lasting.iter().find(|halt| halt.since.elapsed() > slice_of(halt));
        let turn = used.map(slice_of);
        drop(lasting);
        if let Some(turn) = turn {
            self.end();
            std::thread::sleep(turn);
        }
    }

    fn end_from(&self, index: usize) {
        let mut lasting = self.lasting.borrow_mut();
        let first = index.min(lasting.len());
        let mut ending = lasting.split_off(first);
        // All tracers are told before any is waited for.
        ending.iter_mut().for_each(Halt::release);
        let found = ending.into_iter().map(|halt| (halt.host, halt.join()));
        self.known.borrow_mut().extend(found);
    }
}

impl Drop for Halts {
    fn drop(&mut self) {
        self.end();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use dunlin_sys::procfs::ProcDir;
    use std::io::{BufRead, BufReader, Write};
    use std::process::{Command, Stdio};

    /// Its second thread answers each line, and waits in a call that a stop would end with EINTR.
    const ECHO: &str = "
import ctypes, os, select, threading
def echo():
    poller, event = select.epoll(), ctypes.create_string_buffer(12)
    poller.register(0, select.EPOLLIN)
    print('ready', flush=True)
    while True:
        found = ctypes.CDLL(None).epoll_wait(poller.fileno(), event, 1, -1)
        if not os.read(0, 1):
            return
        print(found, flush=True)
threading.Thread(target=echo).start()";

    #[test]
    fn all_threads_are_halted_and_their_calls_go_on() {
        let mut child = Command::new("/usr/bin/python3")
            .args(["-c", ECHO])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let host = child.id() as i32;
        let mut answers = BufReader::new(child.stdout.take().unwrap()).lines();
        assert_eq!(answers.next().unwrap().unwrap(), "ready");
        let traced = || {
            let threads = ProcDir::process(host).threads().unwrap();
            let is_traced = |tid: &i32| ProcDir::thread(host, *tid).status().unwrap().tracer != 0;
            threads.into_iter().filter(is_traced).count()
        };
        let halts = Halts::default();
        halts.add(host).unwrap();
        assert_eq!(traced(), 0);
        for _ in 0..20 {
            let halted = halts.while_running(|| halts.add(host).map(|()| traced()));
            assert_eq!((halted.unwrap(), traced()), (2, 0));
            child.stdin.as_ref().unwrap().write_all(b"x").unwrap();
            assert_eq!(answers.next().unwrap().unwrap(), "1");
        }
        assert!(child.wait().unwrap().success());
    }
}
