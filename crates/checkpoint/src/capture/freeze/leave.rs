//! Clears the old copy of a process after the commit.
//!
//! Its descriptors and threads go. Its address space stays with a *keeper*, a clone that runs nothing of the program,
//! unless the destination has all pages already. What remains is the empty first thread, and the caller decides what
//! becomes of it. No signal handler and no other instruction of the program runs here.

use crate::capture::freeze::Frozen;
use dunlin_process::descriptors::DescriptionKind;
use dunlin_process::error::CaptureError;
use dunlin_process::locks::Holder;
use dunlin_process::semaphores::Adjuster;
use dunlin_process::space::MappingKind;
use dunlin_process::tracee::{SCRIPT_MASK, add_take, death_signal};
use dunlin_proto::ids::Pid;
use dunlin_sys::batch::{Batch, StartedBatch, finish_all};
use dunlin_sys::foothold::Foothold;
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::ptrace::Stopped;
use dunlin_sys::script::{Script, ScriptError};
use dunlin_sys::{PAGE, nr};

impl Frozen {
    /// The parked process as the holder of its file locks. `None` if it has none.
    pub fn holder(&self) -> Option<Holder<'_>> {
        let (source, leader) = (&self.source, self.leader().ok()?);
        Holder::new(
            source.pid,
            leader,
            &source.foothold,
            source.plan.image.files.locks_to_hand_over(),
        )
    }

    /// The undo list of the parked process.
    pub fn adjuster(&self) -> Result<Adjuster<'_>, CaptureError> {
        let (thread, foothold) = (self.leader()?, &self.source.foothold);
        Ok(Adjuster { thread, foothold })
    }

    /// Call this after the commit, and before its parent is cleared away. That would otherwise signal the old copy, and SIGKILL
    /// would take the pages that have not left yet.
    pub fn clear_death_signal(&self) -> Result<(), CaptureError> {
        let threads = Vec::from_iter(
            self.threads
                .iter()
                .filter(|_| self.has_death_signal)
                .map(|it| &*it.thread),
        );
        death_signal::clear(&self.source.foothold, &threads)
    }

    /// Turns off O_ASYNC for all descriptors. Call this after the commit and before a descriptor of the move is closed.
    /// Closing could otherwise send a signal, which would follow the process.
    ///
    /// Files that are mapped for writing over NFS are unmapped. While the keeper had one, this node would take other
    /// nodes' changes for its own, and keep its old pages. The same goes for files of the file root: a mapping keeps
    /// its description open.
    pub fn hush(&self) -> Result<(), CaptureError> {
        const F_SETFL: u64 = 4;
        const F_SETOWN: u64 = 8;
        const O_ASYNC: u32 = 0o20_000;
        let files = &self.source.plan.image.files;
        let mut script = Script::new(&self.source.foothold.arena);
        for descriptor in &files.table {
            let description = &files.descriptions[descriptor.description as usize];
            if description.kind.lease().is_some() {
                script.attempt("fcntl", nr::FCNTL, &[descriptor.number as u64, F_SETOWN, 0]);
            } else if description.owner.is_some() {
                let flags = u64::from(description.flags & !O_ASYNC);
                script.attempt("fcntl", nr::FCNTL, &[descriptor.number as u64, F_SETFL, flags]);
            }
        }
        let space = &self.source.plan.image.space;
        for mapping in &space.mappings {
            let must_go = match mapping.kind {
                MappingKind::SharedFile { file, writable, .. } => {
                    let file = &space.files[file as usize];
                    writable && (file.is_cached() || file.served.is_some())
                }
                _ => false,
            };
            if must_go && script.has_room() {
                script.attempt("munmap", nr::MUNMAP, &[mapping.start, mapping.end - mapping.start]);
            }
        }
        self.run_if_any(script)
    }

    /// Closes the TCP and UDP sockets, after the commit. They must be silent when their packets go to the other node.
    /// Those packets wait meanwhile, so the processes do it side by side. An error stops none of the others.
    pub fn close_sockets(all: &[Frozen]) -> Result<(), CaptureError> {
        let (mut started, mut result) = (Vec::new(), Ok(()));
        for process in all {
            result = result.and(process.begin_closing().map(|it| started.push(it)));
        }
        finish_all(started).into_iter().try_for_each(|it| it.map(drop))?;
        result
    }

    fn begin_closing(&self) -> Result<StartedBatch<'_>, CaptureError> {
        let (files, arena) = (&self.source.plan.image.files, &self.source.foothold.arena);
        let (mut batch, tid) = (Batch::new(arena), self.leader()?.tid());
        batch.lane(tid);
        let is_socket = |index| matches!(files.descriptions[index as usize].kind, DescriptionKind::Socket(_));
        let numbers = Vec::from_iter(
            files
                .table
                .iter()
                .filter(|it| is_socket(it.description))
                .map(|it| it.number as u64),
        );
        for run in numbers.chunk_by(|one, next| one + 1 == *next) {
            if !batch.has_room() {
                batch.run()?;
                batch = Batch::new(arena);
                batch.lane(tid);
            }
            batch
                .script()
                .attempt("close_range", nr::CLOSE_RANGE, &[run[0], run[run.len() - 1], 0]);
        }
        Ok(batch.start())
    }

    /// Unmaps System V memory and segments, after the commit. The process could not return while its keeper had one.
    pub fn detach_segments(&self) -> Result<(), CaptureError> {
        let mut script = Script::new(&self.source.foothold.arena);
        for mapping in &self.source.plan.image.space.mappings {
            if matches!(mapping.kind, MappingKind::SystemV(_) | MappingKind::Segment { .. }) && script.has_room() {
                script.attempt("munmap", nr::MUNMAP, &[mapping.start, mapping.end - mapping.start]);
            }
        }
        self.run_if_any(script)
    }

    fn run_if_any(&self, script: Script<'_>) -> Result<(), CaptureError> {
        if script.is_empty() {
            return Ok(());
        }
        script.run(self.leader()?)?;
        Ok(())
    }

    /// Leaves the address space to a keeper, after the commit. Returns the empty first thread, which is still parked. With
    /// `is_keeperless`, the address space ends with that thread's program.
    ///
    /// When a thread ends, the kernel writes to its TID address and its robust list. Both are cleared first, because
    /// the image must not change.
    pub fn into_image(self, is_keeperless: bool) -> Result<LeftBehind, CaptureError> {
        let Frozen {
            source,
            threads,
            pending,
            ..
        } = self;
        let threads = threads.into_iter().map(|thread| thread.thread.into_thread()).collect();
        // A filter of the program's own might kill the keeper for a call that the program never makes.
        let status = ProcDir::process(source.host).status()?;
        let lends = status
            .seccomp_filters
            .is_none_or(|count| count as usize <= source.nest_filters);
        // Its protection keys could keep it from reading the pages.
        let lends = lends && source.plan.image.traits.protection_keys == 0;
        let keeper = (!is_keeperless).then_some(if lends { Keeper::Lends } else { Keeper::Parks });
        leave_image(source.foothold, threads, pending, keeper)
    }
}

/// What a keeper does with the memory.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::capture) enum Keeper {
    /// It lends pages. It gets descriptors for that, in the order that `sys::lending` expects.
    Lends,
    /// It only keeps them.
    Parks,
}

/// Leaves the address space of a parked process to a keeper, if there is to be one. The first thread must be the first
/// in `threads`.
pub(in crate::capture) fn leave_image(
    foothold: Foothold,
    threads: Vec<Stopped>,
    pending: Vec<i32>,
    keeper: Option<Keeper>,
) -> Result<LeftBehind, CaptureError> {
    const AF_UNIX: u64 = 1;
    const SOCK_SEQPACKET: u64 = 5;
    const CLONE_VM: u64 = 0x100;
    const PR_SET_PDEATHSIG: u64 = 1;
    /// SIGALRM, SIGVTALRM and SIGPROF.
    const ITIMER_SIGNALS: [i32; 3] = [14, 26, 27];
    const SI_KERNEL: i32 = 0x80;
    const AT_ONCE: usize = 1024;
    for some in threads.chunks(AT_ONCE) {
        let mut batch = Batch::new(&foothold.arena);
        for thread in some {
            let script = batch.lane(thread.tid());
            script.attempt("set_tid_address", nr::SET_TID_ADDRESS, &[0]);
            script.attempt("set_robust_list", nr::SET_ROBUST_LIST, &[0, 24]);
            thread.set_signal_mask(SCRIPT_MASK)?;
        }
        batch.run()?;
    }
    let mut threads = threads.into_iter();
    let leader = threads.next().ok_or(CaptureError::Gone)?;
    threads.try_for_each(|thread| thread.detach(0))?;
    dunlin_sys::inspect::end_reservation(leader.tid()).map_err(std::io::Error::from)?;
    let mut script = Script::new(&foothold.arena);
    // Stop the timers of setitimer(2). They would survive an exec, and a surrogate passes on every signal.
    let off = script.bytes(&[0; 32]);
    for which in 0..3 {
        script.attempt("setitimer", nr::SETITIMER, &[which, off.address, 0]);
    }
    // The process is told on its new node when its parent dies.
    script.attempt("prctl", nr::PRCTL, &[PR_SET_PDEATHSIG, 0, 0, 0, 0]);
    for signal in pending {
        add_take(&mut script, signal);
    }
    script.run(&leader)?;
    let mut script = Script::new(&foothold.arena);
    for info in leader.pending_signals(true)? {
        let [signal, code] = [0, 8].map(|at| i32::from_le_bytes([info[at], info[at + 1], info[at + 2], info[at + 3]]));
        if ITIMER_SIGNALS.contains(&signal) && code == SI_KERNEL {
            add_take(&mut script, signal);
        }
    }
    script.attempt("close_range", nr::CLOSE_RANGE, &[0, u64::from(u32::MAX), 0]);
    // Without an exit signal, the process cannot see the keeper by wait(2) if it returns here.
    let clone = [CLONE_VM, 0, 0, 0, 0];
    if keeper == Some(Keeper::Lends) {
        // No descriptor is open, so these become 0 to 3. If the calls fail, the keeper cannot lend, but it still keeps
        // the memory.
        let ends = [script.space(8), script.space(8)].map(|space| space.address);
        script.attempt("socketpair", nr::SOCKETPAIR, &[AF_UNIX, SOCK_SEQPACKET, 0, ends[0]]);
        script.attempt("pipe2", nr::PIPE2, &[ends[1], 0]);
    }
    script.run(&leader)?;
    let Some(keeper) = keeper else {
        return Ok(LeftBehind {
            keeper: None,
            lacks_keeper: false,
            leader,
            foothold,
        });
    };
    // Init must choose the keeper's PID, so the nest's filter must see this call.
    leader.apply_filters()?;
    let mut script = Script::new(&foothold.arena);
    let keeper = match keeper {
        Keeper::Lends => script.child_lends("clone", nr::CLONE, &clone),
        Keeper::Parks => script.child_parks("clone", nr::CLONE, &clone),
    };
    let keeper = match script.run(&leader) {
        // Other tasks may have used up a limit since the plan.
        Err(ScriptError::Call { .. }) => None,
        answers => Some(in_nest(&leader, answers?.of(keeper) as i32)?),
    };
    leader.suspend_filters()?;
    let mut script = Script::new(&foothold.arena);
    script.attempt("close_range", nr::CLOSE_RANGE, &[0, u64::from(u32::MAX), 0]);
    script.run(&leader)?;
    Ok(LeftBehind {
        keeper,
        lacks_keeper: keeper.is_none(),
        leader,
        foothold,
    })
}

/// The PID in the nest of a new child. In an inner PID namespace, clone(2) answers with another one.
fn in_nest(parent: &Stopped, answer: i32) -> std::io::Result<Pid> {
    let children = ProcDir::process(parent.tid()).children_of_thread(parent.tid())?;
    let mut youngest_first = children
        .into_iter()
        .rev()
        .filter_map(|it| ProcDir::process(it).status().ok());
    Ok(Pid(youngest_first
        .find(|it| it.own_pid() == answer)
        .map_or(answer, |it| it.nest_pid())))
}

/// What remains of a process that runs on another node.
pub struct LeftBehind {
    /// The task that keeps the address space, if there is one.
    pub keeper: Option<Pid>,
    /// Whether the kernel has refused the keeper. The first thread must then keep the address space itself.
    pub lacks_keeper: bool,
    /// The empty first thread, stopped.
    pub leader: Stopped,
    pub(in crate::capture) foothold: Foothold,
}

impl LeftBehind {
    /// Whether a signal has arrived here since the process was captured. For instance, another process that knew
    /// nothing of the move may have sent it.
    pub fn is_sent_more(&self) -> Result<bool, CaptureError> {
        const SIGCHLD: i32 = 17;
        let word = |info: &[u8; 128], at| i32::from_le_bytes([info[at], info[at + 1], info[at + 2], info[at + 3]]);
        // Signals about children are not counted: the process gets those on its new node.
        let is_of_child = |info: &[u8; 128]| word(info, 0) == SIGCHLD && word(info, 8) > 0;
        Ok(!self.leader.pending_signals(true)?.iter().all(is_of_child))
    }

    /// Ends the empty process. Only the image remains.
    pub fn exit(self) -> Result<(), CaptureError> {
        match self.leader.inject(self.foothold.syscall_at, nr::EXIT_GROUP, [0; 6]) {
            Err(dunlin_sys::ptrace::TraceError::Gone { .. }) | Ok(_) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    /// The parts of the empty process, for a caller that makes it execute the surrogate program: the thread, the
    /// address of a `syscall` instruction, and the address of memory that may be overwritten.
    pub fn into_parts(self) -> (Stopped, u64, u64) {
        (self.leader, self.foothold.syscall_at, self.foothold.arena.base() + PAGE)
    }
}
