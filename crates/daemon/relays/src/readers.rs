//! Finds the processes of the nest that can read a pipe or socket, and how many bytes they wait for.

use super::Relays;
use super::read_size::ReadSize;
use super::transfer::WINDOW_BYTES;
use dunlin_nest::tasks::descendants_of;
use dunlin_process::files::proc_fd;
use dunlin_process::relaying::Inode;
use dunlin_process::waiting::{self, Wait};
use dunlin_proto::ids::Pid;
use dunlin_sys::foothold::take_descriptor;
use dunlin_sys::holders::{self, Access, Descriptor, Others, identify};
use dunlin_sys::inspect::thread_time;
use dunlin_sys::procfs::fdinfo::FdInfo;
use dunlin_sys::procfs::{ProcDir, pids};
use rustix::fs::{Mode, OFlags};
use std::cell::RefCell;
use std::collections::BTreeSet;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::PathBuf;
use std::time::Instant;

/// The pause after a search of the nest is so many times as long as the search.
const SEARCH_SHARE: u32 = 20;
/// How often a search lists the processes. A reader may fork and close its descriptor meanwhile.
const MAX_LISTINGS: usize = 4;
/// How often the descriptors of a running process are read before it counts as no reader.
const MAX_PASSES: usize = 128;
/// No further pass begins when so many descriptors of one process have been read.
const MAX_LINKS: usize = 4096;

#[derive(Clone, Copy)]
enum Object {
    Unnamed(Inode),
    /// The device and the inode of a named pipe, and whether its writers are meant.
    Fifo((u64, u64), bool),
}

/// The readers of one object.
pub(super) struct Readers {
    object: Object,
    /// The PID in the nest, a thread's id on this machine, and the number of the descriptor.
    known: Vec<(Pid, i32, i32)>,
    next_search: Instant,
    read_size: RefCell<ReadSize>,
    /// Whether a descriptor with O_NONBLOCK counts as a wait. Servers often try their named pipe now and then.
    may_try: bool,
    /// Whether the processes outside the nest are meant. They have the PID 0.
    are_outside: bool,
}

impl Readers {
    pub fn of(inode: Inode) -> Readers {
        Readers::new(Object::Unnamed(inode))
    }

    /// With `writes`, it finds the writers instead.
    pub fn of_fifo(file: (u64, u64), writes: bool) -> Readers {
        Readers::new(Object::Fifo(file, writes))
    }

    /// The readers of a named pipe, of which only those have a demand that really wait.
    pub fn waiting_at(file: (u64, u64)) -> Readers {
        Readers {
            may_try: false,
            ..Readers::of_fifo(file, false)
        }
    }

    /// The same for the machine's other processes.
    pub fn waiting_outside_at(file: (u64, u64)) -> Readers {
        Readers {
            are_outside: true,
            ..Readers::waiting_at(file)
        }
    }

    fn new(object: Object) -> Readers {
        Readers {
            object,
            known: Vec::new(),
            next_search: Instant::now(),
            read_size: RefCell::default(),
            may_try: matches!(object, Object::Fifo(..)),
            are_outside: false,
        }
    }

    /// Whether only dunlin can read the object. `kept` is a description of it that the daemon and init have.
    pub fn are_only_ours(&mut self, relays: &Relays, kept: BorrowedFd<'_>) -> bool {
        let (Some(references), Some(own)) = (holders::references(kept), Descriptor::own(kept)) else {
            // A search would miss a descriptor in flight, whose receiver would get the same bytes as the proxy.
            return false;
        };
        if references == 2 && holders::descriptions(kept, Access::Read).is_some_and(|all| all <= 1) {
            return true;
        }
        if !self.are_gone(relays) {
            return false;
        }
        // The two may have more descriptors, as of a run's input. What is left then is in flight, or outside the nest.
        let used = thread_time();
        let ours = Vec::from_iter(holders::descriptors_of([own.process, relays.nest.init_pid()], own.file));
        self.next_search += thread_time().saturating_sub(used) * SEARCH_SHARE;
        holders::count(kept, Access::Read, &ours) == Some(Others::NONE)
    }

    /// Whether a search has just shown that no process of the nest can read the object.
    fn are_gone(&mut self, relays: &Relays) -> bool {
        let has_one = self.known.iter().any(|(_, host, fd)| self.flags(*host, *fd).is_some());
        !has_one && self.search(relays, MAX_PASSES) && self.known.is_empty()
    }

    /// Whether a program is seen to have the object, and is not being moved.
    pub fn has_program(&mut self, relays: &Relays) -> bool {
        let is_known = |this: &Readers| {
            this.known
                .iter()
                .any(|(pid, host, fd)| !(relays.is_unsettled)(*pid) && this.flags(*host, *fd).is_some())
        };
        is_known(self) || {
            self.search(relays, 1);
            is_known(self)
        }
    }

    /// A copy of a descriptor of the socket, if a process of the nest has one.
    pub fn take(&mut self, relays: &Relays) -> Option<OwnedFd> {
        self.search(relays, 1);
        let mut copies = self.known.iter().flat_map(|(_, host, fd)| take_descriptor(*host, *fd));
        let link = PathBuf::from(format!("socket:[{}]", self.inode()));
        copies.find(|it| std::fs::read_link(proc_fd(it)).is_ok_and(|it| it == link))
    }

    /// A copy of a known reader's descriptor of the named pipe, and whether that is a program which is not being moved.
    pub fn copy_of_reader(&self, relays: &Relays) -> Option<(OwnedFd, bool)> {
        self.known.iter().find_map(|(pid, host, fd)| {
            let copy = take_descriptor(*host, *fd).ok()?;
            let is_it = matches!(self.object, Object::Fifo(file, _) if Descriptor::own(&copy)?.file == file);
            is_it.then(|| (copy, !(relays.is_unsettled)(*pid)))
        })
    }

    /// Like [`Readers::are_gone`], but a search is always due.
    pub fn are_gone_now(&mut self, relays: &Relays) -> bool {
        self.next_search = Instant::now();
        self.are_gone(relays)
    }

    /// Whether the last search has found one.
    pub fn knows_one(&self) -> bool {
        !self.known.is_empty()
    }

    /// For how many bytes a program waits. The object must be empty.
    pub fn demand(&mut self, relays: &Relays) -> u64 {
        if let bytes @ 1.. = self.known_demand(relays) {
            return bytes;
        }
        if Instant::now() < self.next_search {
            return 0;
        }
        // A reader that is missed only waits for the next search.
        self.search(relays, 1);
        self.known_demand(relays)
    }

    fn inode(&self) -> u64 {
        match self.object {
            Object::Unnamed(Inode { number, .. }) => Inode::terminal(number).map_or(number, |(_, inode)| inode),
            Object::Fifo((_, number), _) => number,
        }
    }

    fn known_demand(&self, relays: &Relays) -> u64 {
        let programs = self.known.iter().filter(|(pid, ..)| !(relays.is_unsettled)(*pid));
        let demands = programs.filter_map(|(_, host, fd)| {
            let wait = waiting::for_input(*host, *fd, self.inode());
            // The flags come second, because the program may change them just before it waits.
            let flags = self.flags(*host, *fd)?;
            let tries = self.may_try && flags.contains(OFlags::NONBLOCK);
            Some(match wait.or(tries.then_some(Wait::Ready))? {
                Wait::Read(bytes) => bytes,
                // An event loop reads until nothing is left.
                Wait::Ready if flags.contains(OFlags::NONBLOCK) => WINDOW_BYTES as u64,
                Wait::Ready => match self.object {
                    // One key can be several bytes.
                    Object::Unnamed(inode) if Inode::terminal(inode.number).is_some() => WINDOW_BYTES as u64,
                    Object::Unnamed(_) => 1,
                    Object::Fifo(..) => self.read_size.borrow_mut().of(*host),
                },
            })
        });
        demands.max().unwrap_or(0)
    }

    /// Searches the nest, if that is due. Returns whether it has seen all processes.
    fn search(&mut self, relays: &Relays, passes: usize) -> bool {
        let began = Instant::now();
        if began < self.next_search {
            return false;
        }
        let (used, mut seen) = (thread_time(), BTreeSet::new());
        self.known.clear();
        let is_complete = (0..MAX_LISTINGS).any(|_| {
            let mut new = self.candidates(relays.nest.init_pid());
            new.retain(|(_, host)| seen.insert(*host));
            // The user of a named pipe is often the youngest process, and the only one.
            for (pid, host) in new.iter().rev() {
                let found = self.descriptors_of(*host, passes);
                let are_all = self.known.is_empty() && self.are_all(&found);
                self.known.extend(found.iter().map(|it| (*pid, it.thread, it.number)));
                if are_all {
                    return true;
                }
            }
            new.is_empty()
        });
        self.next_search = began + thread_time().saturating_sub(used) * SEARCH_SHARE;
        is_complete
    }

    /// The processes to search, by their PIDs in the nest and on the machine.
    fn candidates(&self, init: i32) -> Vec<(Pid, i32)> {
        let of_nest = descendants_of(init);
        if !self.are_outside {
            return of_nest;
        }
        let (of_nest, daemon) = (
            BTreeSet::from_iter(of_nest.iter().map(|it| it.1)),
            std::process::id() as i32,
        );
        let is_ours = |host: i32| [init, daemon].contains(&host) || holders::shares_descriptors(daemon, host);
        let all = pids().into_iter().flatten();
        Vec::from_iter(
            all.filter(|it| !of_nest.contains(it) && !is_ours(*it))
                .map(|host| (Pid(0), host)),
        )
    }

    /// Whether the kernel counts no user of a named pipe but these.
    fn are_all(&self, found: &[Descriptor]) -> bool {
        let (Object::Fifo(file, writes), Some(first)) = (self.object, found.first()) else {
            return false;
        };
        let access = if writes { Access::Write } else { Access::Read };
        let Ok(path) = rustix::fs::open(first.link(), OFlags::PATH | OFlags::CLOEXEC, Mode::empty()) else {
            return false;
        };
        Descriptor::own(&path).is_some_and(|it| it.file == file)
            && holders::count(path.as_fd(), access, found) == Some(Others::NONE)
    }

    /// The descriptors by which a process reads the object.
    ///
    /// /proc shows one descriptor at a time. So a pass misses one that gets another number meanwhile, as the input of
    /// a shell does at each redirection. Only a pass during which the process has slept is certain.
    fn descriptors_of(&self, host: i32, passes: usize) -> Vec<Descriptor> {
        let mut links = 0;
        for left in (0..passes).rev() {
            let before = (left > 0).then(|| sleep_of(host)).flatten();
            let all = holders::descriptors(host).inspect(|_| links += 1);
            let found = Vec::from_iter(
                all.filter(|it| it.file.1 == self.inode() && self.flags(it.thread, it.number).is_some()),
            );
            if !found.is_empty() || links >= MAX_LINKS || before.is_some() && before == sleep_of(host) {
                return found;
            }
        }
        Vec::new()
    }

    /// The flags of a descriptor. `None` if it does not read the object.
    fn flags(&self, host: i32, fd: i32) -> Option<OFlags> {
        let dir = ProcDir::process(host);
        let (is_it, writes) = match self.object {
            Object::Unnamed(Inode { number, .. }) if Inode::terminal(number).is_some() => (
                identify(dir.path(&format!("fd/{fd}"))) == Inode::terminal(number),
                false,
            ),
            Object::Unnamed(Inode { number, is_socket, .. }) => {
                let kind = if is_socket { "socket" } else { "pipe" };
                (
                    dir.link(&format!("fd/{fd}")).ok()?.to_str()? == format!("{kind}:[{number}]"),
                    false,
                )
            }
            Object::Fifo(file, writes) => (identify(dir.path(&format!("fd/{fd}")))? == file, writes),
        };
        let info = is_it.then(|| dir.text(&format!("fdinfo/{fd}")))?.ok()?;
        Some(OFlags::from_bits_retain(FdInfo::parse(&info).ok()?.flags)).filter(|flags| match writes {
            true => flags.intersects(OFlags::ACCMODE),
            false => !flags.intersects(OFlags::WRONLY | OFlags::PATH),
        })
    }
}

/// The context switches of each thread of a process. They stay the same while it sleeps. `None` if a thread runs.
fn sleep_of(host: i32) -> Option<Vec<(i32, [u64; 2])>> {
    let of_thread = |tid| {
        let status = ProcDir::thread(host, tid).status().ok()?;
        (status.state != 'R').then_some((tid, status.switches))
    };
    let threads = ProcDir::process(host).threads().unwrap_or_default();
    threads.into_iter().map(of_thread).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::{PipeWriter, Read};
    use std::process::{Child, Command, Stdio};

    /// A program whose input is a pipe.
    struct Program {
        child: Child,
        readers: Readers,
        _input: PipeWriter,
    }

    impl Program {
        /// Returns when the program has printed a byte.
        fn start(interpreter: &str, script: &str) -> Program {
            let (reading, writing) = std::io::pipe().unwrap();
            let mut command = Command::new(interpreter);
            command.args(["-c", script]).stdin(reading).stdout(Stdio::piped());
            let mut program = Program {
                child: command.spawn().unwrap(),
                readers: Readers::of(Inode::of(&writing).unwrap()),
                _input: writing,
            };
            program.child.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
            program
        }

        fn is_reader(&self) -> bool {
            let found = self.readers.descriptors_of(self.child.id() as i32, MAX_PASSES);
            !found.is_empty()
        }
    }

    impl Drop for Program {
        fn drop(&mut self) {
            let _ = self.child.kill();
            let _ = self.child.wait();
        }
    }

    #[test]
    fn a_shell_that_redirects_its_input_stays_a_reader() {
        let shell = Program::start("sh", "echo; while :; do : </dev/null; done");
        assert!((0..500).all(|_| shell.is_reader()));
    }

    #[test]
    fn a_process_that_has_closed_the_pipe_is_no_reader() {
        for rest in ["while :; do :; done", "exec sleep 600"] {
            assert!(!Program::start("sh", &format!("exec </dev/null; echo; {rest}")).is_reader());
        }
    }

    #[test]
    fn a_process_whose_first_thread_has_ended_stays_a_reader() {
        let script = "import ctypes, os, threading, time\n\
                      def rest():\n    \
                          while ') Z ' not in open('/proc/self/stat').read(): time.sleep(0.001)\n    \
                          os.write(1, b'x'); time.sleep(600)\n\
                      threading.Thread(target=rest).start()\n\
                      ctypes.CDLL(None).syscall(60, 0)";
        assert!(Program::start("python3", script).is_reader());
    }
}
