//! Captures and restores open file descriptions. Each kind has a file here.
//!
//! `capture` and `restore` handle descriptor tables and find out what is shared.
//! Capturing changes nothing that the program can see. A description that cannot be restored exactly is an obstacle,
//! with a hint for the user. Restored descriptions belong to the daemon, which then installs them in the process.

mod abridged;
pub mod ended;
pub mod epoll;
pub mod event;
pub mod fifo;
pub mod file;
pub mod glimpse;
mod holders;
pub mod inotify;
pub mod internet;
pub mod kind;
pub mod kinds;
mod listener;
pub mod loopback;
pub mod met;
pub mod mqueue;
pub mod nameless;
pub mod namespace;
pub mod network;
pub mod offset;
pub mod once;
pub mod opened;
pub mod owner;
pub mod passed;
pub mod pipe;
mod privileged;
pub mod process;
pub mod pty;
mod queued;
pub mod raw;
pub mod reaped;
mod recapture;
mod receivers;
pub mod relayed;
pub mod segment_file;
pub mod served;
pub mod signals;
pub mod socket;
pub mod stream;
mod table;
pub mod template;
pub mod timer;
pub mod unix;
pub mod watches;

pub use holders::{COUNTS_HINT, without_counts};
pub use kinds::DescriptionKind;
pub use queued::has_descriptors_in_flight;
pub use recapture::{Recapture, Unlent};
pub use table::{AsPlanned, Description, Descriptor, FileLock, Files, LockKind};
pub use table::{Recipient, unix_sockets};

use crate::error::{During, RestoreError};
use crate::files::{DeletedDirectories, NestFiles, identify, proc_fd};
use crate::hint::Hint;
use crate::obstacle;
use crate::relaying::{Holder, Inode, Original, Relaying, Role};
use crate::surroundings::Surroundings;
use crate::tracee::Tracee;
use crate::tracee::install::{Installer, Wanted};
use dunlin_proto::control::Obstacle;
use dunlin_proto::ids::{Pid, RunId, SegmentId};
use dunlin_sys::foothold::take_descriptor;
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::ptrace::{Options, Stopped};
use glimpse::Glimpse;
use rustix::fs::{FileType, OFlags};
use rustix::io::Errno;
use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::path::PathBuf;
use std::sync::Arc;

/// The reason why a descriptor cannot move.
pub type Refusal = Box<Obstacle>;

/// A descriptor that is being captured.
pub struct Look<'a> {
    /// The process that has it.
    pub pid: Pid,
    /// The PID on this machine.
    pub host: i32,
    /// The process's directory in /proc.
    pub dir: &'a ProcDir,
    /// What /proc has shown about the descriptor.
    pub glimpse: &'a Glimpse,
    /// The processes around, which may share it.
    pub around: &'a Surroundings<'a>,
    /// Our own descriptor of the same description. It is taken when it is first needed.
    pub handle: OnceCell<OwnedFd>,
}

impl Look<'_> {
    /// The target of the descriptor's link in /proc, as bytes.
    pub fn target(&self) -> &[u8] {
        self.glimpse.link.as_os_str().as_encoded_bytes()
    }

    /// The inode number of an unnamed pipe or a socket, which its link shows. 0 for other files.
    pub fn inode(&self) -> u64 {
        let link = self.glimpse.link.to_str().unwrap_or_default();
        let number = link.strip_prefix("pipe:[").or(link.strip_prefix("socket:["));
        number
            .and_then(|number| number.strip_suffix(']')?.parse().ok())
            .unwrap_or(0)
    }

    /// Whether it was opened with O_PATH.
    pub fn is_path(&self) -> bool {
        const O_PATH: u32 = 0o10_000_000;
        self.glimpse.info.flags & O_PATH != 0
    }

    /// Whether it is on its way through a unix socket (SCM_RIGHTS).
    pub fn is_in_flight(&self) -> bool {
        !self.around.moving.contains(&self.host)
    }

    /// The pipe or socket, as the relay of another node names it.
    pub fn as_original(&self, role: Role) -> io::Result<Original> {
        Ok(Original {
            origin: self.around.relays().here(),
            inode: Inode::of(self.handle()?)?,
            role,
            holder: Holder::Process(self.pid, self.glimpse.number),
            was_nonblocking: self.glimpse.info.flags & OFlags::NONBLOCK.bits() != 0,
        })
    }

    /// The type of the file. `None` if only its user may see the file system (FUSE).
    pub fn file_type(&self) -> io::Result<Option<FileType>> {
        match rustix::fs::fstat(self.handle()?) {
            Ok(stat) => Ok(Some(FileType::from_raw_mode(stat.st_mode))),
            Err(Errno::ACCESS) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    /// Our own descriptor of the same description. A program that runs is [halted](crate::halts) for it. It may have closed
    /// or replaced its own before, so everything is read through this one, never through the number.
    pub fn handle(&self) -> io::Result<BorrowedFd<'_>> {
        if self.handle.get().is_none() {
            self.around.halts.add(self.host)?;
            let taken = take_descriptor(self.host, self.glimpse.number)?;
            let _ = self.handle.set(taken);
        }
        self.handle.get().map(AsFd::as_fd).ok_or(io::ErrorKind::NotFound.into())
    }

    /// Whether the handle still belongs to the description of the glimpse. A running program may have closed the
    /// descriptor since, and opened something else under its number. By the freeze, it may even have the first one
    /// back.
    pub fn is_there(&self) -> io::Result<bool> {
        match self.handle() {
            Ok(handle) => {
                let now = Glimpse::of(&ProcDir::own(), handle.as_raw_fd())?;
                Ok(now.is_some_and(|now| now.is_like(self.glimpse)))
            }
            // EBADF or ESRCH: the descriptor is closed, or the process has ended. Others will find out the latter.
            Err(error) if matches!(error.raw_os_error(), Some(9 | 3)) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// The magic link through which the file can be opened again. See proc_pid_fd(5).
    pub fn link(&self) -> io::Result<PathBuf> {
        Ok(proc_fd(&self.handle()?))
    }

    /// Whether the listed access mode is that of this very description. A running program may have replaced the descriptor, so
    /// check this before root opens its file.
    pub fn has_listed_access(&self) -> io::Result<bool> {
        use rustix::fs::{OFlags, fcntl_getfl};
        let differing = fcntl_getfl(self.handle()?)? ^ OFlags::from_bits_retain(self.glimpse.info.flags);
        Ok(!differing.intersects(OFlags::ACCMODE | OFlags::PATH))
    }

    /// The present fdinfo of the description, without POSIX locks, which belong to the process. Use this for what will
    /// be compared with a later glimpse, because the program runs while the plan is made.
    pub fn info(&self) -> io::Result<String> {
        ProcDir::own().text(&format!("fdinfo/{}", self.handle()?.as_raw_fd()))
    }

    /// Reports that a process which stays has the same object open. That passes if the process was just forked.
    pub fn refuse_shared<T>(&self, why: &str, hint: impl Into<Hint>) -> io::Result<Result<T, Refusal>> {
        let refused = self.refuse(why, hint)?;
        let inode = identify(self.link()?).map(|(_, inode)| inode);
        Ok(refused.map_err(|obstacle| Box::new(self.around.unless_new_child(*obstacle, inode))))
    }

    /// The refusal if a process that stays has the same open file description.
    pub fn refuse_sharers(&self) -> io::Result<Option<Refusal>> {
        if self.around.is_alone() || !self.around.shares_description(self.handle()?)? {
            return Ok(None);
        }
        let hint = Hint::TreeOr("move the tree (--tree)", "close it in one of the processes");
        Ok(self
            .refuse_shared::<()>("a process that stays here has it too", hint)?
            .err())
    }

    /// The same in the freeze. The plan has checked the processes that existed then.
    pub fn refuse_newcomers(&self) -> io::Result<Option<Refusal>> {
        if self.around.has_newcomers() {
            self.refuse_sharers()
        } else {
            Ok(None)
        }
    }

    /// The refusal if a process that does not move along uses the pipe or socket with this inode. `what` names it.
    pub fn refuse_users(&self, inode: u64, what: &str, hint: impl Into<Hint>) -> io::Result<Option<Refusal>> {
        let refused = match self.around.open_outside(inode)? {
            Some(other) => {
                let refused = self.refuse(&format!("process {other}, which stays here, has {what} open"), hint)?;
                let is_passing = self.around.is_open_in_passing(inode);
                refused.map_err(|refusal| Box::new(Obstacle { is_passing, ..*refusal }))
            }
            None if self.around.relays().is_exported(inode) => self.refuse(
                &format!("a process on another node has {what} open"),
                "move that process back first",
            )?,
            None => Ok(()),
        };
        Ok(refused.err())
    }

    /// Turns the error of a file whose server is gone into a refusal.
    pub fn refuse_if_lost<T>(&self, error: io::Error) -> io::Result<Result<T, Refusal>> {
        match Errno::from_io_error(&error) {
            Some(Errno::IO | Errno::STALE) => self.refuse(
                &format!("the file is lost, as after the death of its node: {error}"),
                "let the program close it, or end the program",
            ),
            _ => Err(error),
        }
    }

    /// Reports that the descriptor cannot move at this moment.
    pub fn not_now<T>(&self, why: &str) -> io::Result<Result<T, Refusal>> {
        let refused = self.refuse(why, "try again")?;
        Ok(refused.map_err(|refusal| Box::new(obstacle::passing(*refusal))))
    }

    /// Reports that the descriptor cannot move.
    pub fn refuse<T>(&self, why: &str, hint: impl Into<Hint>) -> io::Result<Result<T, Refusal>> {
        let what = self.glimpse.link.display();
        let obstacle = obstacle::descriptor(self.pid, self.glimpse.number, what, why, hint);
        Ok(Err(Box::new(obstacle)))
    }
}

/// What a restore needs from its surroundings on the node.
pub struct Kit<'a> {
    /// Installs descriptors in the blank.
    pub installer: &'a Installer,
    /// Opens files of the nest.
    pub files: NestFiles<'a>,
    /// The executable that surrogates run. A blank runs it until it has a loop to wait in.
    pub surrogate: BorrowedFd<'a>,
    /// The number of seccomp filters that every process of the nest has.
    pub nest_filters: usize,
    /// Reserves the next new task of the nest, with this PID. The returned function ends that, and fails if the PID was
    /// not taken. A thread in an inner PID namespace also has its process's PID on this machine, and its inner TID.
    pub steer: &'a dyn Fn(Pid, Option<(i32, Pid)>) -> io::Result<SteeringEnd<'a>>,
    /// Opens the local end of a run's standard stream.
    pub open_stream: &'a dyn Fn(RunId, u8) -> io::Result<OwnedFd>,
    /// Relays descriptions whose objects are on other nodes.
    pub relays: &'a dyn Relaying,
    /// Translates a PID of the nest into this machine's.
    pub host_of: &'a dyn Fn(Pid) -> Option<i32>,
    /// The ptrace options of the blank.
    pub options: Options,
    /// What the processes of one move share.
    pub common: Common,
}

/// What the processes of one move share. Each part is made once and installed in all processes that have it.
#[derive(Default)]
pub struct Common {
    /// Tells the hidden files of this move from others. See [`hidden_name`](crate::files::hidden_name).
    pub tag: String,
    /// How long [code](crate::memory::code) has been fetched.
    pub fetched_for: std::time::Duration,
    /// The files that were opened for read-only mappings, with the rights for that.
    pub mapped: BTreeMap<crate::files::FileRef, (dunlin_sys::rights::Rights, OwnedFd)>,
    /// The files that a drain has copied for them.
    pub copies: crate::files::Copies,
    /// In a restore: the run whose streams the plans name, and the one whose streams the processes get.
    pub next_run: Option<(dunlin_proto::ids::RunId, dunlin_proto::ids::RunId)>,
    /// The open file descriptions by key.
    pub descriptions: BTreeMap<u64, Arc<OwnedFd>>,
    /// Those of which the daemon has closed its own descriptor.
    pub stowed: BTreeMap<u64, Stowed>,
    /// The files of those descriptions.
    pub found: served::FoundFiles,
    /// The reading and the writing end of each pipe, by the pipe's number.
    pub pipes: BTreeMap<u64, (OwnedFd, OwnedFd)>,
    /// The path of each named pipe, and its file with O_PATH.
    pub fifos: BTreeMap<u64, (Option<Vec<u8>>, OwnedFd)>,
    /// The masters of pseudo-terminals, by number.
    pub terminals: BTreeMap<u32, OwnedFd>,
    /// The pipes that already have their content. Each process with a reading end brings the same content.
    pub filled: BTreeSet<u64>,
    /// A counter value for each description, by key. If a description is made anew, the value changes, and it must be
    /// installed again.
    pub made: BTreeMap<u64, u64>,
    /// How many descriptions were made so far.
    pub makings: u64,
    /// The keys of descriptions that only hold a place. It is `None` when it is too late for those.
    pub placeholders: Option<Vec<u64>>,
    /// The state in which each description was made, if the processes of the freeze are not those of the plans.
    pub as_made: BTreeMap<u64, Description>,
    /// The descriptions that already have their state of the freeze.
    pub corrected: BTreeSet<u64>,
    /// What was already added to each epoll set, by key.
    pub given: BTreeMap<u64, epoll::Given>,
    /// Deleted files and memfds.
    pub nameless: nameless::make::Made,
    /// The deleted directories that were made again.
    pub deleted_directories: DeletedDirectories,
    /// The namespaces that were made, by their ids.
    pub namespaces: BTreeMap<u64, File>,
    /// Anonymous shared memory by number.
    pub shared: BTreeMap<u64, File>,
    /// The memory of segments that processes on other nodes use as well.
    pub memories: BTreeMap<SegmentId, File>,
    /// The System V segments that were made, by id, with the IPC namespace that has them.
    pub segments: BTreeMap<i32, File>,
    /// The hidden files that get their names after the commit, by the inode of the file or socket at the source.
    pub renamings: BTreeMap<u64, crate::files::Renaming>,
    /// Whether sockets of the plan had to be made anew during the freeze.
    pub sockets_remade: bool,
    /// What the processes get for the numbers of their volumes' files, by the volume and the tag of what they have had.
    pub renumberings: BTreeMap<(dunlin_proto::volumes::VolumeId, u64), Arc<crate::numbering::ArrivingNumbers>>,
    /// The keys of [tentative](relayed::Relayed::is_tentative) connections that have got no relay.
    pub unrelayed: BTreeSet<u64>,
    /// The unix sockets that are being made.
    pub unix: unix::make::Making,
}

/// A description of a view that only blanks have open. Each close(2) of one waits for the view, so the daemon does that before
/// the freeze.
#[derive(Debug, Clone, Copy)]
pub struct Stowed {
    /// The PID on this machine of a blank that has it.
    pub host: i32,
    /// Its descriptor there.
    pub number: i32,
    /// What the view calls it.
    pub handle: u64,
    /// Its offset.
    pub position: u64,
}

/// See [`Kit::steer`].
pub type SteeringEnd<'a> = Box<dyn FnOnce() -> io::Result<()> + 'a>;

impl Kit<'_> {
    /// Installs descriptors in a blank.
    pub fn install(&self, tracee: &Tracee, wanted: Vec<Wanted>) -> Result<(), RestoreError> {
        let at = tracee.foothold.syscall_at;
        self.install_by(tracee.pid, &tracee.leader, at, wanted)
    }

    /// Installs descriptors through the first thread of a process, which is stopped. `at` is the address of a `syscall`
    /// instruction in the process.
    pub fn install_by(&self, pid: Pid, thread: &Stopped, at: u64, wanted: Vec<Wanted>) -> Result<(), RestoreError> {
        if wanted.is_empty() {
            return Ok(());
        }
        self.installer
            .install(thread, at, pid, wanted, self.options)
            .during(pid, "installing descriptors")
    }
}

impl Common {
    /// The namespace that was made for this id.
    pub fn namespace(&self, id: u64) -> Option<&File> {
        self.namespaces.get(&id)
    }

    /// Adds a new description, or replaces an old one.
    pub fn keep(&mut self, key: u64, fd: impl Into<Arc<OwnedFd>>) {
        self.makings += 1;
        self.made.insert(key, self.makings);
        self.descriptions.insert(key, fd.into());
    }

    /// Removes what the move has made for other processes to find, because the move was aborted: files in /dev/shm and
    /// System V segments.
    pub fn remove(&self, nest: &NestFiles<'_>) -> io::Result<()> {
        self.nameless.remove_hidden(nest)?;
        self.renamings
            .values()
            .try_for_each(|renaming| nest.remove_hidden(renaming))?;
        let mut segments = self.segments.iter();
        segments.try_for_each(|(id, namespace)| dunlin_sys::sysv::remove(namespace.as_fd(), *id))
    }

    /// Takes a descriptor of a description again, if it is stowed.
    pub fn unstow(&mut self, key: u64) -> io::Result<()> {
        if let Some(Stowed { host, number, .. }) = self.stowed.remove(&key) {
            self.descriptions.insert(key, take_descriptor(host, number)?.into());
        }
        Ok(())
    }

    /// Removes a description that must be made anew.
    pub fn forget(&mut self, key: u64) {
        self.made.remove(&key);
        self.stowed.remove(&key);
        self.descriptions.remove(&key);
    }

    /// Has a description made anew in the freeze, even if no table has changed.
    pub fn renew(&mut self, key: u64) {
        self.forget(key);
        self.sockets_remade = true;
    }
}
