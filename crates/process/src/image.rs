//! The form in which a process travels: everything but most of its pages. All numbers are those of x86-64 Linux.
//!
//! It is sent twice. The [`Plan`] is made while the program runs, and the destination prepares the process from it. The
//! [`Essence`] is made during the freeze, and the destination corrects what it has prepared.

pub use crate::space;
pub use crate::traits::Traits;

use crate::descriptors::DescriptionKind;
use crate::descriptors::Files;
use crate::files::sandbox::MountTable;
use crate::machine::origin::FirstMachine;
use crate::memory::aio::AioContext;
use crate::memory::contents::Contents;
use crate::memory::edits::PageEdit;
pub use crate::memory::edits::Pages;
use crate::memory::forked::ForkedArea;
use crate::namespaces::{CarriedKind, InnerPids};
use crate::numbering::FileNumbering;
use crate::space::Space;
use crate::terminal::OwnTerminal;
use crate::tracee::sleep::Sleep;
use crate::traits::ThreadRights;
use dunlin_proto::ids::{Pid, RunId, Slot};
use dunlin_proto::stream::TtyState;
use dunlin_proto::volumes::VolumeId;
use dunlin_sys::cpu::Component;
use dunlin_sys::ipc::saved::SavedObject;
use dunlin_sys::ipc::undo::SetAdjustments;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// The state of one process.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProcessImage {
    /// PIDs and relations to other processes.
    pub lineage: Lineage,
    /// Credentials, limits and directories.
    pub traits: Traits,
    /// The address space without its pages.
    pub space: Space,
    /// The descriptor table.
    pub files: Files,
    /// Signal actions, pending signals and timers.
    pub signals: Signals,
    /// The threads, the first thread first.
    pub threads: Vec<ThreadImage>,
    /// The program's own seccomp filters as arrays of `sock_filter`, the oldest first.
    pub seccomp: Vec<Vec<u8>>,
    /// The signal that stops the process, if it is in a group-stop.
    pub stopped_by: Option<i32>,
}

/// The identity of a process, and its relations to other processes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lineage {
    /// The PID on all nodes.
    pub pid: Pid,
    /// The parent's PID; 1 if that is the nest's init.
    pub ppid: Pid,
    /// The process group.
    pub pgid: Pid,
    /// The session.
    pub sid: Pid,
    /// The controlling terminal and its settings, if it belongs to a run.
    pub terminal: Option<(RunId, TtyState)>,
    /// The children that are alive or not waited for yet.
    pub children: Vec<Child>,
    /// The ancestors, and the leaders of the process's group and session and of theirs. Those that an earlier process
    /// of the same move has listed are left out.
    pub relatives: Vec<Relative>,
    /// The number of earlier moves.
    pub moves: u32,
    /// The command line, for users.
    pub command: String,
    /// How many threads beside the first RLIMIT_NPROC must allow. 0 if the process is exempt.
    #[serde(default)]
    pub limited_threads: u32,
    /// Whether its root directory keeps a task without privilege from executing its program.
    #[serde(default)]
    pub is_jailed: bool,
    /// Whether it has rights, namespaces or mappings that a surrogate which it has left behind could not get back.
    #[serde(default)]
    pub needs_new_task: bool,
    /// For an inner PID 1: the user namespace that owns its PID namespace, after the ancestors of that. It is empty unless a
    /// process of the move has rights by that.
    #[serde(default)]
    pub pids_owner: Vec<crate::namespaces::UserNamespace>,
    /// In place of `terminal`: one that a program has made.
    #[serde(default)]
    pub own_terminal: Option<OwnTerminal>,
    /// The first process of its run, if it has left the session of that.
    #[serde(default)]
    pub founder: Option<Pid>,
    /// The run to which it belongs.
    #[serde(default)]
    pub tag: Option<dunlin_proto::tags::RunTag>,
    /// Those of its `relatives` that adopt orphans.
    #[serde(default)]
    pub reapers: Vec<Pid>,
    /// What it calls itself and its relatives, in a PID namespace of its own.
    #[serde(default)]
    pub inner: InnerPids,
}

impl Lineage {
    /// Whether the process needs a controlling terminal on its destination.
    pub fn has_terminal(&self) -> bool {
        self.terminal.is_some() || self.own_terminal.is_some()
    }
}

/// A related process that stays on its node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Relative {
    /// The PID on all nodes.
    pub pid: Pid,
    /// The parent's PID; 1 if that is the nest's init.
    pub ppid: Pid,
    /// The process group.
    pub pgid: Pid,
    /// The session.
    pub sid: Pid,
    /// Whether the process has ended. Its PID is still in use, by a process group or session with members.
    pub ended: bool,
}

/// A child of a moving process.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Child {
    /// The PID on all nodes.
    pub pid: Pid,
    /// The process group.
    pub pgid: Pid,
    /// The session.
    pub sid: Pid,
    /// Whether it moves in the same move.
    pub along: bool,
    /// The wait status, if the child has ended and the parent has not waited for it.
    pub ended: Option<i32>,
    /// Set if the child, or its surrogate on the parent's node, is stopped.
    pub stop: Option<ChildStop>,
    /// Whether the child was continued and the parent has not waited for that.
    pub continued: bool,
    /// The command name, as ps shows it.
    pub comm: Vec<u8>,
}

/// Says that a child is stopped.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChildStop {
    /// Whether the parent has not waited for the stop yet.
    pub waitable: bool,
}

/// The signals and timers of a process.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Signals {
    /// The actions for signals 1 to 64. Each has the handler, flags, restorer and mask of `kernel_sigaction`.
    pub actions: Vec<[u64; 4]>,
    /// The `siginfo_t` of each signal that is pending for the process.
    pub pending: Vec<Vec<u8>>,
    /// The timers of setitimer(2): interval and remaining time in microseconds, for REAL, VIRTUAL and PROF.
    pub interval_timers: [[u64; 2]; 3],
    /// The timers of timer_create(2).
    pub timers: Vec<Timer>,
}

/// A timer of timer_create(2).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Timer {
    /// The id that the program uses.
    pub id: i32,
    /// The number of the clock.
    pub clock: i32,
    /// How it notifies the program, as `sigev_notify`.
    pub notify: i32,
    /// The signal that it sends.
    pub signal: i32,
    /// The value that comes with the signal.
    pub value: u64,
    /// The thread that gets the signal, with SIGEV_THREAD_ID, as the process knows it.
    pub thread: Option<Pid>,
    /// The time between expirations in nanoseconds. 0 if it expires only once.
    pub interval_ns: u64,
    /// The time until the next expiration in nanoseconds. 0 if the timer is not armed.
    pub remaining_ns: u64,
    /// The result of timer_getoverrun(2).
    pub overrun: i32,
}

/// The state of one thread.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ThreadImage {
    /// The TID on all nodes.
    pub tid: Pid,
    /// The name, see PR_SET_NAME.
    pub comm: Vec<u8>,
    /// The 27 words of `user_regs_struct`.
    pub registers: Vec<u64>,
    /// The floating-point and vector registers, as the kernel's XSAVE area.
    #[serde(with = "dunlin_proto::bytes")]
    pub xstate: Vec<u8>,
    /// The blocked signals. Signal N is bit N − 1.
    pub mask: u64,
    /// The `siginfo_t` of each signal that is pending for this thread only.
    pub pending: Vec<Vec<u8>>,
    /// The signal stack as a `stack_t`: pointer, flags and size.
    pub alt_stack: [u64; 3],
    /// The head and length of the robust futex list, see get_robust_list(2).
    pub robust_list: [u64; 2],
    /// The address that set_tid_address(2) has set.
    pub clear_tid: u64,
    /// The address, length and signature of the rseq area.
    pub rseq: Option<[u64; 3]>,
    /// The call with a timeout that the thread was in. Only the kernel knows how to restart it.
    pub sleep: Option<Sleep>,
    /// The scheduling policy, flags, nice value and real-time priority. See sched_getattr(2).
    pub schedule: [i64; 4],
    /// The CPU mask, see sched_getaffinity(2). `None` if the thread may run on all CPUs of the source.
    pub affinity: Option<Vec<u8>>,
    /// The I/O priority, see ioprio_get(2).
    pub io_priority: i32,
    /// The timer slack in nanoseconds, see PR_SET_TIMERSLACK.
    pub timer_slack_ns: u64,
    /// The result of PR_GET_PDEATHSIG.
    pub parent_death_signal: i32,
    /// The kernel's answers for [`settings::THREAD`](crate::settings::THREAD), in the same order.
    pub settings: Vec<i64>,
    /// Its rights and its secure bits, if those rights are not the first thread's.
    #[serde(default)]
    pub rights: Option<(Box<ThreadRights>, u32)>,
    /// With SCHED_DEADLINE: its run time, deadline and period in nanoseconds.
    #[serde(default)]
    pub reservation: Option<[u64; 3]>,
    /// The least and the greatest utilization that the scheduler assumes, if it has chosen them.
    #[serde(default)]
    pub utilization: Option<[u32; 2]>,
    /// The arguments of its PR_SET_SYSCALL_USER_DISPATCH.
    #[serde(default)]
    pub dispatch: Option<[u64; 4]>,
}

/// Forked memory travels as a series of these, by ascending addresses.
#[derive(Debug, Serialize, Deserialize)]
pub enum ForkedPart {
    /// The next pages lie in this area.
    Area(ForkedArea),
    /// Pages that at least two processes have.
    Pages(Pages),
    /// The outline of a plan, for the files of the first process. Its own comes last, with the pages of its file mappings.
    Plan(Box<Plan>),
    /// No more follows.
    End,
}

/// A part of small anonymous shared memory. What is in no such part was never written.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SharedBytes {
    /// Identifies the memory within the move.
    pub memory: u64,
    /// The offset in the memory.
    pub offset: u64,
    /// The content.
    pub bytes: Vec<u8>,
}

/// The content of a System V segment, or its changes since the plan.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SegmentContents {
    /// Identifies the memory within the move.
    pub memory: u64,
    /// What is in it.
    pub contents: Contents,
}

/// What the destination needs to prepare a process while the program still runs on the source.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Plan {
    /// The state of the process when the plan was made.
    pub image: ProcessImage,
    /// The pages that the program had written in private mappings of files.
    pub file_pages: Vec<Pages>,
    /// More such pages, which are as in the plan of its parent: first address and number of pages.
    #[serde(default)]
    pub parents_pages: Vec<(u64, u64)>,
    /// Single pages that are likely to be among [`Essence::hot_pages`]. They only serve as the base of edits.
    #[serde(default)]
    pub hot_pages: Vec<Pages>,
    /// The content of System V shared memory. Only one process of a move brings it.
    #[serde(default)]
    pub segments: Vec<SegmentContents>,
    /// CLOCK_MONOTONIC and CLOCK_BOOTTIME of the process in nanoseconds, when the plan was made.
    pub clocks_ns: [i64; 2],
    /// The address range of the source's foothold, which is not part of the program.
    pub hole: (u64, u64),
    /// The resident memory in bytes. The destination checks whether it has room.
    pub resident_bytes: u64,
    /// The CPU features that the program may have detected.
    pub cpu_features: Vec<String>,
    /// The size of `ThreadImage::xstate` in bytes.
    pub xstate_bytes: u32,
    /// The layout of `ThreadImage::xstate`.
    #[serde(default)]
    pub xsave: Vec<Component>,
    /// What the process has from its first machine, where the destination's is unlike that.
    #[serde(default)]
    pub origin: FirstMachine,
    /// The security labels of its threads.
    #[serde(default)]
    pub labels: Option<Vec<String>>,
    /// The node whose files it sees. With `None`, it gets those of the destination.
    #[serde(default)]
    pub file_root: Option<Slot>,
    /// The volumes that move along.
    pub copied: Vec<VolumeId>,
    /// In place of that: a mount namespace of its own.
    #[serde(default)]
    pub mounts: Option<Arc<MountTable>>,
    /// The addresses of its [code](crate::memory::code).
    #[serde(default)]
    pub code: Vec<u64>,
    /// What lets its files keep their device and inode numbers.
    #[serde(default)]
    pub numbering: FileNumbering,
}

impl ProcessImage {
    /// The System V memory that it has attached in the nest's IPC namespace.
    pub fn segments_of_nest(&self) -> impl Iterator<Item = &dunlin_sys::sysv::Segment> {
        let is_in_nests = self.traits.namespaces.iter().all(|it| it.kind != CarriedKind::Ipc);
        crate::memory::system_v::attached(&self.space.mappings)
            .filter(move |_| is_in_nests)
            .map(|(.., segment)| segment)
    }

    /// The volume of each file and directory that it holds in one.
    pub fn volumes(&self) -> impl Iterator<Item = VolumeId> {
        self.held_files().filter_map(|file| file.volume)
    }

    /// The files and directories that it has open, mapped or watched, or works in.
    pub fn held_files(&self) -> impl Iterator<Item = &crate::files::FileRef> {
        let open = self
            .files
            .descriptions
            .iter()
            .filter_map(|description| match &description.kind {
                DescriptionKind::Served(served) => Some(&served.file),
                DescriptionKind::Named(named) => Some(&named.file),
                _ => None,
            });
        let others = [&self.space.exe, &self.traits.cwd, &self.traits.root];
        open.chain(&self.space.files)
            .chain(others)
            .chain(self.files.file_watches().map(|watch| &watch.file))
    }
}

impl Plan {
    /// The content of one of [`Plan::hot_pages`].
    pub fn hot_page(&self, address: u64) -> Option<&[u8]> {
        let at = self.hot_pages.binary_search_by_key(&address, |it| it.address).ok()?;
        self.hot_pages[at].bytes.get(..dunlin_sys::PAGE_BYTES)
    }

    /// A copy without internet sockets and the content of files and segments, which `examine` does not need.
    pub fn outline(&self) -> Plan {
        let image = &self.image;
        Plan {
            image: ProcessImage {
                lineage: image.lineage.clone(),
                traits: image.traits.clone(),
                space: image.space.clone(),
                files: image.files.outline_of_files(),
                signals: image.signals.clone(),
                threads: image.threads.clone(),
                seccomp: image.seccomp.clone(),
                stopped_by: image.stopped_by,
            },
            file_pages: Vec::new(),
            parents_pages: Vec::new(),
            hot_pages: Vec::new(),
            segments: Vec::new(),
            clocks_ns: self.clocks_ns,
            hole: self.hole,
            resident_bytes: self.resident_bytes,
            cpu_features: self.cpu_features.clone(),
            xstate_bytes: self.xstate_bytes,
            xsave: self.xsave.clone(),
            origin: self.origin.clone(),
            labels: self.labels.clone(),
            file_root: self.file_root,
            copied: self.copied.clone(),
            mounts: self.mounts.clone(),
            code: self.code.clone(),
            numbering: FileNumbering::default(),
        }
    }
}

/// A mapping keeps the locks of its open file description after a close(2), also those that are taken later.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct MappedDescription {
    /// The first address of the mapping.
    pub start: u64,
    /// A process that has the description, and the number of its descriptor.
    pub descriptor: (Pid, i32),
    /// Whether the description has a lock now.
    pub is_locked: bool,
}

/// A mapping that alone keeps a lock of flock(2), as a JVM's mapping of its statistics does.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct MappedLock {
    /// The first address of the mapping.
    pub start: u64,
    /// Equal for all mappings of the move that have one open file description.
    pub description: u32,
    /// Whether the lock is exclusive.
    pub is_exclusive: bool,
}

/// The state of a process that travels during the freeze.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Essence {
    /// PIDs and relations, as they are now.
    pub lineage: Lineage,
    /// Credentials, limits and directories, as they are now.
    pub traits: Traits,
    /// The address space. `None` if it is the same as in the plan.
    pub space: Option<Space>,
    /// The descriptor table. `None` if it is the same as in the plan.
    pub files: Option<Files>,
    /// Signal actions, pending signals and timers.
    pub signals: Signals,
    /// The threads, the first thread first.
    pub threads: Vec<ThreadImage>,
    /// The program's own seccomp filters, the oldest first.
    pub seccomp: Vec<Vec<u8>>,
    /// The signal that stops the process, if it is in a group-stop.
    pub stopped_by: Option<i32>,
    /// The pages of private file mappings that differ from the plan.
    pub file_pages: Vec<Pages>,
    /// The addresses of pages that were in the plan, but show the file's content again.
    pub file_pages_dropped: Vec<u64>,
    /// The guard pages (MADV_GUARD_INSTALL), as first address and number of pages.
    pub guards: Vec<(u64, u64)>,
    /// The pages of anonymous memory that the program will certainly touch at once.
    pub hot_pages: Vec<Pages>,
    /// On the way, the first of `file_pages` are here.
    #[serde(default)]
    pub file_edits: Vec<PageEdit>,
    /// The same for `hot_pages`.
    #[serde(default)]
    pub hot_edits: Vec<PageEdit>,
    /// The content of anonymous shared memory. Only one of the processes that share it brings it.
    pub shared: Vec<SharedBytes>,
    /// The System V shared memory that has changed since the plan.
    #[serde(default)]
    pub segments: Vec<SegmentContents>,
    /// The state of each AIO ring in the address space.
    #[serde(default)]
    pub aio: Vec<AioContext>,
    /// The descriptors that may be of databases, with the device and inode numbers of the source's kernel.
    #[serde(default)]
    pub identities: Vec<(i32, crate::files::FileId)>,
    /// What the [plan's list](FileNumbering::held) lacks.
    #[serde(default)]
    pub held: crate::numbering::HeldNumbers,
    /// The numbers of the mapped files of its file root that a process which stays uses too.
    #[serde(default)]
    pub used_by_others: Vec<u64>,
    /// The mappings whose open file description a process of the move has as a descriptor.
    #[serde(default)]
    pub mapped_descriptions: Vec<MappedDescription>,
    /// The mappings that keep a lock, and whose descriptor is closed.
    #[serde(default)]
    pub mapped_locks: Vec<MappedLock>,
    /// The mappings that have protection keys.
    #[serde(default)]
    pub keyed: Vec<crate::memory::protection::KeyedRange>,
    /// The entries of its local descriptor table.
    #[serde(default)]
    pub ldt: Vec<u64>,
    /// The sets and queues of its own IPC namespace. One member brings them for all.
    #[serde(default)]
    pub objects: Vec<SavedObject>,
    /// Its adjustments (SEM_UNDO) in those sets.
    #[serde(default)]
    pub adjustments: Vec<SetAdjustments>,
    /// CLOCK_MONOTONIC and CLOCK_BOOTTIME of the process in nanoseconds, during the freeze.
    pub clocks_ns: [i64; 2],
}
