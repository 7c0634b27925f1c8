//! What the processes that stay do with a file that a moving process has open.

use super::{CLOSES_WITHIN, Surroundings, TICK_MS, nest_pid};
use crate::files::{identify, proc_fd};
use crate::obstacle::obstacle;
use crate::relaying::Relaying;
use crate::terminal::numbers::{End, number_of};
use crate::terminal::{OwnTerminal, PixelSize};
use crate::waiting;
use dunlin_proto::control::Obstacle;
use dunlin_proto::ids::Pid;
use dunlin_sys::holders::{self, Access, Answer, Descriptor, Inquiry};
use dunlin_sys::inspect::same_description;
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::procfs::fdinfo::FdInfo;
use rustix::fs::{AtFlags, OFlags, Stat};
use std::fmt::Display;
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd};
use std::time::Duration;

impl Surroundings<'_> {
    /// The PID of the nest's init on this machine.
    pub(crate) fn init(&self) -> i32 {
        self.nest.init()
    }

    /// The processes that stay, by their PIDs on this machine.
    pub(crate) fn staying_hosts(&self) -> impl Iterator<Item = i32> {
        self.staying.iter().map(|(host, _)| *host)
    }

    /// The relays of this node.
    pub fn relays(&self) -> &dyn Relaying {
        self.nest.relays()
    }

    /// Whether the processes may leave others behind that use their pipes and sockets.
    pub fn may_split(&self) -> bool {
        self.nest.may_split()
    }

    /// Whether the processes may leave their message queues.
    pub fn may_leave_objects(&self) -> bool {
        self.nest.may_leave_objects()
    }

    /// Whether they end before their copies are made.
    pub fn end_first(&self) -> bool {
        self.nest.end_first()
    }

    /// The size of a terminal, if a moving process has this end of it open.
    pub(crate) fn terminal_size(&self, end: End) -> Option<PixelSize> {
        let all = self.terminals.get_or_init(|| {
            let sizes_of = |host: &i32| {
                let ends = End::all(*host, self.files.nests_root(), &self.halts);
                let sizes = ends.filter_map(|(end, fd)| Some((end, PixelSize::of(fd).ok()?)));
                self.halts.scope(|| Vec::from_iter(sizes))
            };
            self.moving.iter().flat_map(sizes_of).collect()
        });
        all.iter().find(|(other, _)| *other == end).map(|(_, size)| *size)
    }

    /// The controlling terminal of a process, if its master moves along.
    pub fn own_terminal(&self, dir: &ProcDir) -> Option<OwnTerminal> {
        let number = number_of(dir.stat().ok()?.terminal())?;
        let size = self.terminal_size(End {
            number,
            is_master: true,
        })?;
        Some(OwnTerminal {
            number,
            size,
            foreground: None,
        })
    }

    /// Like [`Surroundings::opener`] for a named pipe, and for all processes of the machine.
    pub(crate) fn is_open_by_anybody(&self, fifo: BorrowedFd<'_>) -> io::Result<bool> {
        let file = Descriptor::own(fifo).ok_or(io::ErrorKind::NotFound)?.file;
        if let Some(known) = self.open_fifos.borrow().get(&file) {
            return Ok(*known);
        }
        let mut users = self.moving.clone();
        users.retain(|host| holders::descriptors_of([*host], file).next().is_some());
        // The count takes a copy of each of their descriptors.
        let is_open = self.halts.scope(|| {
            users.iter().try_for_each(|host| self.halts.add(*host))?;
            is_open_on_machine(fifo, &self.moving, |_| true)
        })?;
        self.open_fifos.borrow_mut().insert(file, is_open);
        Ok(is_open)
    }

    /// Reports a process that stays, and has the `mem` file of this one or of a thread open. It would go on reading the old copy.
    pub fn memory_reader(&self, pid: Pid) -> Option<Obstacle> {
        let is_own = |tid: Pid| self.stat_in_proc(format_args!("{pid}/task/{tid}")).is_some();
        let &(reader, _) = self.memory_readers().iter().find(|(_, tid)| is_own(*tid))?;
        Some(obstacle(
            pid,
            "sharing",
            format_args!("/proc/{pid}/mem"),
            format!(
                "process {} has it open, and would go on reading the old copy",
                nest_pid(reader)
            ),
            "try again when that process has closed it",
        ))
    }

    /// The processes that stay and have a `mem` file open, each with the task of that file. A thread has several such files.
    fn memory_readers(&self) -> &[(i32, Pid)] {
        self.memory_readers.get_or_init(|| {
            let device = self.stat_in_proc("").map(|it| it.st_dev);
            let in_proc = self.holders().iter().filter(|it| Some(it.1) == device);
            let read = |&(.., host, number): &(u64, u64, Pid, i32, i32)| {
                let link = ProcDir::process(host).link(&format!("fd/{number}")).ok()?;
                let task = link.to_str()?.strip_suffix("/mem")?.rsplit('/').next()?;
                Some((host, Pid(task.parse().ok()?)))
            };
            in_proc.filter_map(read).collect()
        })
    }

    fn stat_in_proc(&self, path: impl Display) -> Option<Stat> {
        rustix::fs::statat(self.files.nests_root(), format!("proc/{path}"), AtFlags::empty()).ok()
    }

    /// Whether a process was forked since the plan, and stays.
    pub fn has_newcomers(&self) -> bool {
        !self.newcomers.borrow().is_empty()
    }

    /// A process that stays and has this pipe or socket open.
    pub fn open_outside(&self, inode: u64) -> io::Result<Option<Pid>> {
        let newcomers = self.newcomers.borrow();
        let newly = newcomers
            .iter()
            .find(|(_, open_files)| open_files.iter().any(|(_, ino)| *ino == inode));
        if let Some((host, _)) = newly {
            return Ok(Some(nest_pid(*host)));
        }
        Ok(self.holders_of(inode).last().map(|(_, _, pid, ..)| *pid))
    }

    /// Whether only processes that have ended, or new descendants of the moving ones, keep this pipe or socket here.
    /// The next attempt to move a tree includes them.
    pub fn is_open_in_passing(&self, inode: u64) -> bool {
        self.holders_of(inode)
            .iter()
            .all(|(.., host, _)| self.is_new_descendant(*host))
    }

    fn is_new_descendant(&self, mut host: i32) -> bool {
        for _ in 0..self.staying.len() {
            let Ok(stat) = ProcDir::process(host).stat() else {
                return true;
            };
            if Duration::from_millis(TICK_MS * stat.start_time) + CLOSES_WITHIN < self.made_at {
                return false;
            }
            if self.moving.contains(&stat.ppid) {
                return true;
            }
            host = stat.ppid;
        }
        false
    }

    /// Whether a process that stays has the same open file description as this descriptor of ours.
    pub fn shares_description(&self, fd: BorrowedFd<'_>) -> io::Result<bool> {
        // One is ours, and one is that of the moving process.
        if holders::references(fd) == Some(2) {
            return Ok(false);
        }
        let (file, own) = (
            identify(proc_fd(&fd)).ok_or(io::ErrorKind::NotFound)?,
            std::process::id() as i32,
        );
        let is_it = |host, number| same_description((own, host), (fd.as_raw_fd(), number));
        // If the descriptor is gone, the process may have the description under another number.
        let has_another = |host| {
            let mut same_file = numbered_files(host).into_iter().filter(|(other, _)| *other == file);
            same_file.any(|(_, number)| is_it(host, number).unwrap_or(true))
        };
        let may_be_it = |(host, number)| is_it(host, number).unwrap_or_else(|_| has_another(host));
        let is_inherited = self.newcomers.borrow().values().any(|files| files.contains(&file));
        Ok(is_inherited || self.descriptors_of(file).any(may_be_it))
    }

    /// Whether a process that stays writes packets (O_DIRECT) to a pipe.
    pub fn has_packet_writer(&self, device: u64, inode: u64) -> bool {
        self.descriptors_of((device, inode))
            .any(|descriptor| has_flag(descriptor, OFlags::DIRECT))
    }

    /// A process that stays and has the file with this device and inode open. With `writes`, only for writing.
    pub fn opener(&self, file: (u64, u64), writes: bool) -> Option<Pid> {
        let newcomers = self.newcomers.borrow();
        let newly = newcomers.iter().filter(|(_, open_files)| open_files.contains(&file));
        let all = self
            .descriptors_of(file)
            .filter(|it| !writes || has_flag(*it, OFlags::ACCMODE));
        let hosts = newly.map(|(host, _)| *host).chain(all.map(|(host, _)| host));
        // One that has ended since the search has closed the file.
        hosts.map(nest_pid).find(|pid| *pid != Pid(0))
    }

    /// Whether the moving processes have a file open for reading, and whether for writing.
    pub(crate) fn moving_access(&self, file: (u64, u64)) -> (bool, bool) {
        let of = |host: &i32| {
            std::iter::repeat(*host).zip(
                numbered_files(*host)
                    .into_iter()
                    .filter(move |it| it.0 == file)
                    .map(|it| it.1),
            )
        };
        let all = Vec::from_iter(self.moving.iter().flat_map(of));
        (
            all.iter().copied().any(reads),
            all.iter().any(|it| has_flag(*it, OFlags::ACCMODE)),
        )
    }

    /// A process that stays and has a file open for reading.
    pub(crate) fn reader(&self, file: (u64, u64)) -> Option<Pid> {
        self.descriptors_of(file)
            .find(|it| reads(*it))
            .map(|(host, _)| nest_pid(host))
    }

    /// Whether a process that stays waits for connections at a socket.
    pub fn is_awaited_outside(&self, device: u64, inode: u64) -> bool {
        let mut all = self.descriptors_of((device, inode));
        all.any(|(host, number)| waiting::for_input(host, number, inode).is_some())
    }

    /// The processes that stay and have the file with this device and inode open, by their PIDs on this machine.
    pub fn openers(&self, file: (u64, u64)) -> Vec<i32> {
        let mut hosts: Vec<i32> = self.descriptors_of(file).map(|(host, _)| host).collect();
        hosts.dedup();
        hosts
    }

    pub(super) fn descriptors_of(&self, (device, inode): (u64, u64)) -> impl Iterator<Item = (i32, i32)> {
        let all = self
            .holders_of(inode)
            .iter()
            .filter(move |(_, other, ..)| *other == device);
        all.map(|(.., host, number)| (*host, *number))
    }

    fn holders_of(&self, inode: u64) -> &[(u64, u64, Pid, i32, i32)] {
        let all = self.holders();
        &all[all.partition_point(|it| it.0 < inode)..all.partition_point(|it| it.0 <= inode)]
    }
}

/// Whether a process that `counts` has a named pipe open, in a nest or outside. One that waits in open(2) has not.
pub(crate) fn is_open_on_machine(
    fifo: BorrowedFd<'_>,
    exempt: &[i32],
    counts: impl Fn(i32) -> bool,
) -> io::Result<bool> {
    let file = Descriptor::own(fifo).ok_or(io::ErrorKind::NotFound)?.file;
    let known = Vec::from_iter(holders::descriptors_of(exempt.iter().copied(), file));
    // A running program has further references in poll(2). The freeze counts those.
    if holders::count(fifo, Access::Any, &known).is_some_and(|others| others.descriptions == 0) {
        return Ok(false);
    }
    Ok(
        match Inquiry::new([file], Access::Any, exempt)
            .without_mappings()
            .ask(fifo, known, &|| u32::MAX)
        {
            Answer::None => false,
            Answer::Found(all) => all.iter().any(|it| counts(it.process)),
            Answer::Unknown => true,
        },
    )
}

fn reads(descriptor: (i32, i32)) -> bool {
    !has_flag(descriptor, OFlags::WRONLY | OFlags::PATH)
}

/// Whether a descriptor of a process has one of these flags.
fn has_flag((host, number): (i32, i32), flags: OFlags) -> bool {
    let text = ProcDir::process(host).text(&format!("fdinfo/{number}"));
    FdInfo::parse(&text.unwrap_or_default()).is_ok_and(|info| info.flags & flags.bits() != 0)
}

/// The device, inode and descriptor number of each open file of a process. Empty if it has ended.
pub(super) fn numbered_files(host: i32) -> Vec<((u64, u64), i32)> {
    holders::descriptors(host).map(|it| (it.file, it.number)).collect()
}
