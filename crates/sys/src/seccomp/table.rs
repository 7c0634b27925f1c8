//! The table of notified calls. The filter, init and the daemon all read it.
//!
//! A filter cannot be changed, so a new row or [`Test`] takes effect only in a new nest. The daemon may meet the filter and
//! the init of an earlier version.

use super::{ARCH_I386, FCNTL};
use crate::ipc::ObjectKind::{self, Memory, Queue, Semaphores};

/// A system call that the filter may notify.
#[derive(Debug, Clone, Copy)]
pub struct Notified {
    /// Its x86-64 number.
    pub number: i64,
    /// Its number at the 32-bit entry. `None` if it is not notified there: a 32-bit program sees the objects and the
    /// shared memory of its own node only, and the daemon finds its ports by looking at the sockets.
    pub(super) narrow: Option<u32>,
    pub(super) test: Test,
    /// What init does with it.
    pub route: Route,
    /// Who answers it in the end.
    pub answerer: Answerer,
}

/// When the filter notifies a call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Test {
    Always,
    /// Unless it carries the cookie. That can stay in its register after a call, so a call that init must see in its own
    /// children has no such exception.
    NoCookie,
    /// The same, but only if ports belong to the cluster.
    Port,
    /// Its first argument is a PID of another residue.
    ForeignPid,
    /// The same, or a process group.
    ForeignPidOrGroup,
    /// Its first argument is the id of a System V object of another node.
    ForeignId,
    /// It controls a System V object that may be on another node, or lists objects.
    Control(ObjectKind),
    /// It maps a file with MAP_SHARED, or with the [mark](crate::shared::mark). The pages may be on other nodes.
    /// Two rare kinds of private mappings need no mark: large ones, and those that pass no shared library.
    SharedFile,
    /// It has the flags of shm_open(3) and sem_open(3).
    ShmOpen,
    /// Its paths are as close together as those of sem_open(3).
    SemOpen,
    /// It removes pages of shared memory that may still be on their way, hides such pages, or asks for release
    /// consistency.
    Advice,
    /// It removes or hides pages in a list of ranges.
    ListedAdvice,
    /// It attaches to a thread, whose escort must give way first.
    Attaches,
    /// It is PR_SET_CHILD_SUBREAPER or PR_SET_PDEATHSIG.
    Family,
    /// Unless it has the [mark](crate::vmcopy::OWN_CALL) of dunlin's own copies.
    Unmarked,
    /// It is F_GETLK, F_OFD_GETLK or F_SETLEASE. Only the last is notified at the 32-bit entry too.
    TestsLock,
}

/// What init does with a call. If it neither steers the call nor passes it to the daemon, the kernel carries it out.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Route {
    /// Lets it go on when it is certain which PID the new task gets.
    Steer,
    /// Passes it on.
    Pass,
    /// Passes it on, and notes that the caller uses semaphore sets.
    NoteSemaphores,
    /// Passes it on, and notes that the caller uses message queues.
    NoteQueues,
    /// Passes it on if this node shares memory with others.
    IfSharing,
    /// The same, or if this node does not have the System V memory.
    IfSharingOrAbsent,
    /// Passes it on unless this node alone knows the answer about the System V memory.
    IfNotLocal,
    /// Passes it on if its second argument is a path in /dev/shm that may concern another node.
    ByPath,
    /// Passes it on if its descriptor may be the stand-in of a POSIX queue.
    IfStandIn,
    /// Passes it on if the thread may have an escort.
    IfEscorted,
    /// Passes it on, unless it names a process group or a process that has never left this node.
    IfSpread,
    /// Passes it on if the caller has the files of another node.
    IfInView,
    /// The same, if its descriptor may also be a proxy.
    IfProxy,
    /// Passes it on if it may concern the files of a view or a volume.
    IfServed,
    /// Passes it on if a process of another node may have a record lock of its file, or could open it past a lease.
    IfLockedElsewhere,
    /// Passes it on. Advice that [hides pages](super::HIDING_ADVICE) is passed on only while this node awaits some.
    IfPaging,
    /// Notes whether the new rules of Landlock confine signals.
    NoteRules,
    /// Notes that the caller enforces rules of Landlock. Passes it on if it is not known whether they confine signals.
    NoteDomain,
    /// Notes from which run the new session stems. Passes it on if the caller may have a surrogate.
    NoteSession,
    /// Notes whether the caller adopts orphans, or has a death signal. Passes it on if a subreaper may have descendants on
    /// other nodes, or if a move of the caller's parent may cause that signal.
    NoteFamily,
    /// Passes it on if it names another process, which may be moving or elsewhere.
    IfOtherMayMove,
}

/// Who answers a call. All but init are handlers in the daemon.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Answerer {
    /// Init, so that programs fork while the daemon is away.
    Init,
    /// For calls that name a process. A pidfd_open(2) that the daemon has injected installs descriptors instead.
    Signals,
    /// For calls that take a port.
    Ports,
    /// For calls that name a System V object by its key.
    Keys,
    /// For calls that name System V objects by id, or list them.
    Objects,
    /// For calls that name a POSIX queue.
    QueueNames,
    /// For calls on a descriptor of a POSIX queue.
    QueueCalls,
    /// For calls that open or map shared memory.
    Segments,
    /// For advice about memory.
    Advice,
    /// For debuggers.
    Escorts,
    /// For calls of inotify(7).
    Watches,
    /// For calls that copy the memory of another process.
    Copies,
    /// For sync(2) and syncfs(2), of which FUSE tells its server nothing.
    Syncs,
    /// For F_GETLK and F_SETLEASE, for which the kernel knows only its own tasks.
    Locks,
}

/// The filter compares the numbers in this order, so the two frequent calls come first.
#[rustfmt::skip]
pub(super) const NOTIFIED: &[Notified] = {
    use {Answerer as A, Route as R, Test as T};
    &[
        row(libc::SYS_mmap,              None,      T::SharedFile,          R::IfSharing,         A::Segments),
        row(libc::SYS_openat,            None,      T::ShmOpen,             R::ByPath,            A::Segments),
        row(libc::SYS_clone,             Some(120), T::NoCookie,            R::Steer,             A::Init),
        row(libc::SYS_clone3,            Some(435), T::NoCookie,            R::Steer,             A::Init),
        row(libc::SYS_fork,              Some(2),   T::NoCookie,            R::Steer,             A::Init),
        row(libc::SYS_vfork,             Some(190), T::NoCookie,            R::Steer,             A::Init),
        row(libc::SYS_kill,              Some(37),  T::ForeignPidOrGroup,   R::IfSpread,          A::Signals),
        row(libc::SYS_tkill,             Some(238), T::ForeignPid,          R::Pass,              A::Signals),
        row(libc::SYS_tgkill,            Some(270), T::ForeignPid,          R::Pass,              A::Signals),
        row(libc::SYS_rt_sigqueueinfo,   Some(178), T::ForeignPid,          R::Pass,              A::Signals),
        row(libc::SYS_rt_tgsigqueueinfo, Some(335), T::ForeignPid,          R::Pass,              A::Signals),
        row(libc::SYS_pidfd_open,        Some(434), T::ForeignPid,          R::Pass,              A::Signals),
        row(libc::SYS_setpgid,           Some(57),  T::Always,              R::IfSpread,          A::Signals),
        row(libc::SYS_bind,              None,      T::Port,                R::Pass,              A::Ports),
        row(libc::SYS_listen,            None,      T::Port,                R::Pass,              A::Ports),
        row(libc::SYS_semop,             None,      T::ForeignId,           R::Pass,              A::Objects),
        row(libc::SYS_semtimedop,        None,      T::ForeignId,           R::Pass,              A::Objects),
        row(libc::SYS_msgsnd,            None,      T::ForeignId,           R::Pass,              A::Objects),
        row(libc::SYS_msgrcv,            None,      T::ForeignId,           R::Pass,              A::Objects),
        row(libc::SYS_semctl,            None,      T::Control(Semaphores), R::Pass,              A::Objects),
        row(libc::SYS_msgctl,            None,      T::Control(Queue),      R::Pass,              A::Objects),
        row(libc::SYS_shmctl,            None,      T::Control(Memory),     R::IfNotLocal,        A::Objects),
        row(libc::SYS_semget,            None,      T::NoCookie,            R::NoteSemaphores,    A::Keys),
        row(libc::SYS_msgget,            None,      T::NoCookie,            R::NoteQueues,        A::Keys),
        row(libc::SYS_shmget,            None,      T::NoCookie,            R::Pass,              A::Keys),
        row(libc::SYS_mq_open,           None,      T::Always,              R::Pass,              A::QueueNames),
        row(libc::SYS_mq_unlink,         None,      T::Always,              R::Pass,              A::QueueNames),
        row(libc::SYS_mq_timedsend,      None,      T::Always,              R::IfStandIn,         A::QueueCalls),
        row(libc::SYS_mq_timedreceive,   None,      T::Always,              R::IfStandIn,         A::QueueCalls),
        row(libc::SYS_mq_notify,         None,      T::Always,              R::IfStandIn,         A::QueueCalls),
        row(libc::SYS_mq_getsetattr,     None,      T::Always,              R::IfStandIn,         A::QueueCalls),
        row(libc::SYS_madvise,           None,      T::Advice,              R::IfPaging,          A::Advice),
        row(libc::SYS_process_madvise,   None,      T::ListedAdvice,        R::IfPaging,          A::Advice),
        row(libc::SYS_fcntl,             None,      T::TestsLock,           R::IfLockedElsewhere, A::Locks),
        row(libc::SYS_link,              None,      T::SemOpen,             R::ByPath,            A::Segments),
        row(libc::SYS_ptrace,            None,      T::Attaches,            R::IfEscorted,        A::Escorts),
        row(libc::SYS_shmat,             None,      T::Always,              R::IfSharingOrAbsent, A::Segments),
        row(libc::SYS_shmdt,             None,      T::Always,              R::IfSharing,         A::Segments),
        row(libc::SYS_inotify_init,      Some(291), T::Always,              R::IfInView,          A::Watches),
        row(libc::SYS_inotify_init1,     Some(332), T::Always,              R::IfInView,          A::Watches),
        row(libc::SYS_inotify_add_watch, Some(292), T::Always,              R::IfInView,          A::Watches),
        row(libc::SYS_inotify_rm_watch,  Some(293), T::Always,              R::IfProxy,           A::Watches),
        row(libc::SYS_sync,              Some(36),  T::NoCookie,            R::IfServed,          A::Syncs),
        row(libc::SYS_syncfs,            Some(344), T::NoCookie,            R::IfServed,          A::Syncs),
        row(libc::SYS_setsid,            Some(66),  T::Always,              R::NoteSession,       A::Signals),
        row(libc::SYS_prctl,             Some(172), T::Family,              R::NoteFamily,        A::Signals),
        row(libc::SYS_process_vm_readv,  Some(347), T::Unmarked,            R::IfOtherMayMove,    A::Copies),
        row(libc::SYS_process_vm_writev, Some(348), T::Unmarked,            R::IfOtherMayMove,    A::Copies),
        row(libc::SYS_landlock_create_ruleset, Some(444), T::NoCookie,      R::NoteRules,         A::Init),
        row(libc::SYS_landlock_restrict_self,  Some(446), T::NoCookie,      R::NoteDomain,        A::Signals),
    ]
};

const fn row(number: i64, narrow: Option<u32>, test: Test, route: Route, answerer: Answerer) -> Notified {
    Notified {
        number,
        narrow,
        test,
        route,
        answerer,
    }
}

impl Notified {
    /// The row of the call with this x86-64 number.
    pub fn of(number: i64) -> Option<&'static Notified> {
        NOTIFIED.iter().find(|call| call.number == number)
    }

    /// The row of the call that has the number `nr` at the entry `arch`.
    pub fn at(arch: u32, nr: i32) -> Option<&'static Notified> {
        match arch {
            ARCH_I386 if FCNTL.1.contains(&(nr as u32)) => Notified::of(libc::SYS_fcntl),
            ARCH_I386 => NOTIFIED.iter().find(|call| call.narrow == Some(nr as u32)),
            _ => Notified::of(nr.into()),
        }
    }
}
