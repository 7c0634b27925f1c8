//! The nest's seccomp filter, and the listener that gets its notifications. See seccomp(2) and seccomp_unotify(2).
//!
//! - [`Notified`] lists the calls that are notified. A call that the filter does not name is allowed by its number
//!   alone. So the kernel can answer it from a bitmap, without running the filter.
//! - Init hides most calls of its own from the filter by the cookie in their sixth argument.
//! - The other ways into the kernel (32 bit, x32) are no way around the filter.
//! - Nothing makes a task without a notification (docs/design/nest.md).

mod assembler;
mod listener;
mod table;

pub use crate::verdict::ARCH_X86_64;
pub use listener::{Answer, Listener, Notification};
pub use table::{Answerer, Notified, Route};

use crate::ipc;
use assembler::{AND, Assembler, DIV, JUMP_EQ, JUMP_GE, JUMP_GT, Label, MUL, SUB_X, TAX};
use std::io;
use std::os::fd::{FromRawFd, OwnedFd};
use std::sync::LazyLock;
use table::{NOTIFIED, Test};

/// `AUDIT_ARCH_I386`: a call by the 32-bit entry.
pub const ARCH_I386: u32 = 0x4000_0003;

const RET_ALLOW: u32 = 0x7fff_0000;
const RET_NOTIFY: u32 = 0x7fc0_0000;
const RET_ENOSYS: u32 = 0x0005_0000 | libc::ENOSYS as u32;
const RET_EPERM: u32 = 0x0005_0000 | libc::EPERM as u32;
const RET_EINVAL: u32 = 0x0005_0000 | libc::EINVAL as u32;

const NR: u32 = 0;
const ARCH: u32 = 4;
const ADDRESS_HIGH: u32 = 12;
const ARG0_LOW: u32 = 16;
const ARG1_LOW: u32 = 24;
const ARG2_LOW: u32 = 32;
const ARG3_LOW: u32 = 40;
const ARG5_LOW: u32 = 56;
const ARG5_HIGH: u32 = 60;

/// io_uring_setup(2) is refused with EPERM, as `kernel.io_uring_disabled` does it. The kernel makes the worker threads
/// of a ring without a call that could be notified, so their TIDs could not be steered. Both entries have the same
/// number.
const IO_URING_SETUP: u32 = libc::SYS_io_uring_setup as u32;

/// fcntl(2) with `F_NOTIFY` watches a directory by signals. The kernel shows such a watch to nobody, so a move would
/// lose it. It is refused with EINVAL, as by a kernel without CONFIG_DNOTIFY. Programs have used inotify(7) for twenty
/// years.
const FCNTL: (u32, [u32; 2]) = (libc::SYS_fcntl as u32, [55, 221]);
const F_NOTIFY: u32 = 1026;

const MADV_REMOVE: u32 = libc::MADV_REMOVE as u32;
/// MADV_WIPEONFORK and MADV_GUARD_INSTALL. userfaultfd(2) reports neither, so a page that arrives later would undo them.
pub const HIDING_ADVICE: [u32; 2] = [libc::MADV_WIPEONFORK as u32, MADV_GUARD_INSTALL];
/// The advice that makes guard pages.
pub const MADV_GUARD_INSTALL: u32 = 102;
const MAPPING_KIND: u32 = (libc::MAP_SHARED | libc::MAP_ANONYMOUS) as u32;
/// A private mapping with one of these flags has no file, or is made by a dynamic loader or by a move.
const USUAL_MAPPING: u32 =
    (libc::MAP_ANONYMOUS | libc::MAP_DENYWRITE | libc::MAP_FIXED | libc::MAP_FIXED_NOREPLACE) as u32;

/// openat(2) is notified if it has the flags of shm_open(3) and sem_open(3): O_NOFOLLOW, and none but these. The name may
/// be that of memory on another node. 0o100000 is O_LARGEFILE.
const SHM_OPEN_FLAGS: u32 =
    (libc::O_ACCMODE | libc::O_CREAT | libc::O_EXCL | libc::O_TRUNC | libc::O_CLOEXEC | libc::O_NONBLOCK) as u32
        | 0o100_000;

/// link(2) is notified if its paths are less than this many bytes apart. sem_open(3) names a new semaphore by that call,
/// and has both paths in its stack frame.
const SEM_OPEN_DISTANCE: u32 = 1024;

/// The requests of ptrace(2) that attach.
const ATTACHING: [u32; 3] = [libc::PTRACE_TRACEME, libc::PTRACE_ATTACH, libc::PTRACE_SEIZE];

/// The thread to which a notified ptrace(2) with these arguments attaches. `None` if that is the caller.
pub fn tracee_of(arguments: [u64; 6]) -> Option<i32> {
    (arguments[0] as u32 != libc::PTRACE_TRACEME).then_some(arguments[1] as i32)
}

/// Which argument of madvise(2) or process_madvise(2) is the advice. The kernel takes notified advice only for the caller's
/// own memory.
pub fn place_of_advice(number: i64) -> usize {
    if number == libc::SYS_process_madvise { 3 } else { 2 }
}

/// Whether the filter of some nest notifies this call of a 64-bit program.
pub fn may_be_notified(number: i64, arguments: [u64; 6]) -> bool {
    static PROGRAM: LazyLock<Vec<u8>> = LazyLock::new(|| {
        // No PID has this residue.
        let filter = Filter {
            cookie: crate::random(),
            last_own_pid: 0,
            modulus: 1,
            residue: 1,
            ports: true,
            shm_names: true,
        };
        let bytes = |it: libc::sock_filter| [&it.code.to_le_bytes()[..], &[it.jt, it.jf], &it.k.to_le_bytes()].concat();
        filter.program().into_iter().flat_map(bytes).collect()
    });
    crate::verdict::action_for(&PROGRAM, number, arguments) == Some(RET_NOTIFY)
}

/// The parameters of the filter program.
#[derive(Debug, Clone, Copy)]
pub struct Filter {
    /// A call with this number in its sixth argument is allowed.
    pub cookie: u64,
    /// PIDs up to this one are always allowed.
    pub last_own_pid: u32,
    /// The cluster's modulus; not zero.
    pub modulus: u32,
    /// PIDs above `last_own_pid` are allowed if they leave this residue. Calls for other PIDs are notified.
    pub residue: u32,
    /// Whether bind(2) and listen(2) are notified: they are if ports belong to the cluster, not to the node.
    pub ports: bool,
    /// Whether calls that look like those of shm_open(3) and sem_open(3) are notified. The shm service needs none.
    pub shm_names: bool,
}

/// The place in the program where a test begins.
fn label_of(test: Test) -> Label {
    match test {
        Test::Always => Label::Notify,
        Test::TestsLock => Label::Fcntl,
        Test::NoCookie | Test::Port => Label::NotifyUnlessCookie,
        Test::ForeignPid => Label::PidCall,
        Test::ForeignPidOrGroup => Label::KillCall,
        Test::ForeignId => Label::ObjectId,
        Test::Control(kind) => Label::Control(kind),
        Test::SharedFile => Label::Mmap,
        Test::ShmOpen => Label::Openat,
        Test::SemOpen => Label::Link,
        Test::Advice => Label::Madvise,
        Test::ListedAdvice => Label::ProcessMadvise,
        Test::Attaches => Label::Ptrace,
        Test::Unmarked => Label::Copy,
        Test::Family => Label::Prctl,
    }
}

/// See [`Test::SharedFile`].
fn test_mapping(p: &mut Assembler) {
    use crate::shared::mark::{MARK, MAX_UNSEEN_BYTES};
    const SHARED: u32 = libc::MAP_SHARED as u32;
    p.place(Label::Mmap);
    p.load(ARG3_LOW);
    p.op(AND, MAPPING_KIND | MARK);
    for kind in [SHARED, MARK, SHARED | MARK] {
        p.jump_if(JUMP_EQ, kind, Label::Notify);
    }
    p.load(ARG3_LOW);
    p.op(AND, USUAL_MAPPING | libc::MAP_PRIVATE as u32);
    p.jump_unless(JUMP_EQ, libc::MAP_PRIVATE as u32, Label::AllowMapping);
    // Only a program that is not position-independent has code below 4 GiB. Those of Go are such.
    p.load(ADDRESS_HIGH);
    p.jump_if(JUMP_EQ, 0, Label::Notify);
    p.load(ARG1_LOW + 4);
    p.jump_unless(JUMP_EQ, 0, Label::Notify);
    p.load(ARG1_LOW);
    p.jump_if(JUMP_GT, MAX_UNSEEN_BYTES, Label::Notify);
    p.place(Label::AllowMapping);
    p.ret(RET_ALLOW);
}

/// See [`Test::Advice`] and [`Test::ListedAdvice`].
fn test_advice(p: &mut Assembler) {
    let test_common = |p: &mut Assembler| {
        p.jump_if(JUMP_EQ, MADV_REMOVE, Label::NotifyUnlessCookie);
        for advice in HIDING_ADVICE {
            p.jump_if(JUMP_EQ, advice, Label::Notify);
        }
        p.ret(RET_ALLOW);
    };
    p.place(Label::Madvise);
    p.load(ARG2_LOW);
    p.jump_if(JUMP_EQ, crate::shared::MADV_RELEASE_CONSISTENCY, Label::Notify);
    test_common(p);
    p.place(Label::ProcessMadvise);
    p.load(ARG3_LOW);
    test_common(p);
}

impl Filter {
    fn program(&self) -> Vec<libc::sock_filter> {
        let mut p = Assembler::default();
        p.load(ARCH);
        p.jump_if(JUMP_EQ, ARCH_X86_64, Label::Wide);
        p.jump_if(JUMP_EQ, ARCH_I386, Label::Narrow);
        p.ret(RET_ENOSYS);

        p.place(Label::Wide);
        p.load(NR);
        let is_wanted = |test| match test {
            Test::Port => self.ports,
            Test::ShmOpen | Test::SemOpen => self.shm_names,
            _ => true,
        };
        for call in NOTIFIED.iter().filter(|call| is_wanted(call.test)) {
            p.jump_if(JUMP_EQ, call.number as u32, label_of(call.test));
        }
        p.jump_if(JUMP_EQ, IO_URING_SETUP, Label::Refused);
        // A tracer makes the kernel skip a call by setting its number to -1. The result must stay the tracer's.
        p.jump_if(JUMP_EQ, u32::MAX, Label::Allow);
        // x32 calls have the same architecture but numbers of their own. An x32 clone would not be notified.
        p.jump_if(JUMP_GE, 0x4000_0000, Label::NoSuchCall);
        p.place(Label::Allow);
        p.ret(RET_ALLOW);
        p.place(Label::NoSuchCall);
        p.ret(RET_ENOSYS);

        self.test_ids(&mut p);
        test_mapping(&mut p);
        p.place(Label::Openat);
        p.load(ARG0_LOW);
        p.jump_unless(JUMP_EQ, libc::AT_FDCWD as u32, Label::AllowPid);
        p.load(ARG2_LOW);
        p.op(AND, !SHM_OPEN_FLAGS);
        p.jump_if(JUMP_EQ, libc::O_NOFOLLOW as u32, Label::Notify);
        p.ret(RET_ALLOW);
        p.place(Label::Link);
        p.load(ARG0_LOW);
        p.op(TAX, 0);
        p.load(ARG1_LOW);
        p.op(SUB_X, 0);
        p.jump_if(JUMP_GT, SEM_OPEN_DISTANCE.wrapping_neg(), Label::Notify);
        p.jump_unless(JUMP_GE, SEM_OPEN_DISTANCE, Label::Notify);
        p.ret(RET_ALLOW);
        p.place(Label::Ptrace);
        p.load(ARG0_LOW);
        for request in ATTACHING {
            p.jump_if(JUMP_EQ, request, Label::Notify);
        }
        p.ret(RET_ALLOW);
        p.place(Label::Copy);
        p.load(ARG0_LOW + 4);
        p.jump_unless(JUMP_EQ, crate::vmcopy::OWN_CALL, Label::Notify);
        p.ret(RET_ALLOW);
        test_advice(&mut p);
        p.place(Label::KillCall);
        p.load(ARG0_LOW);
        p.jump_if(JUMP_GE, 0x8000_0000, Label::NotifyUnlessCookie);
        p.jump_unless(JUMP_EQ, 0, Label::PidCall);
        p.place(Label::NotifyUnlessCookie);
        self.test_cookie(&mut p, Label::Notify);
        p.place(Label::PidCall);
        self.test_cookie(&mut p, Label::Pid);

        // A 32-bit argument is too short for the cookie.
        p.place(Label::Narrow);
        p.load(NR);
        p.jump_if(JUMP_EQ, IO_URING_SETUP, Label::Refused);
        for nr in FCNTL.1 {
            p.jump_if(JUMP_EQ, nr, Label::Fcntl);
        }
        for call in NOTIFIED {
            match (call.narrow, call.test) {
                (Some(nr), Test::Always | Test::NoCookie | Test::Unmarked) => p.jump_if(JUMP_EQ, nr, Label::Notify),
                (Some(nr), Test::Family) => p.jump_if(JUMP_EQ, nr, Label::Prctl),
                (Some(nr), Test::ForeignPidOrGroup) => p.jump_if(JUMP_EQ, nr, Label::PidOrGroup),
                (Some(nr), Test::ForeignPid) => p.jump_if(JUMP_EQ, nr, Label::Pid),
                (Some(_), test) => unreachable!("{test:?} has no 32-bit form"),
                (None, _) => {}
            }
        }
        p.ret(RET_ALLOW);

        p.place(Label::Prctl);
        p.load(ARG0_LOW);
        p.jump_if(JUMP_EQ, libc::PR_SET_CHILD_SUBREAPER as u32, Label::Notify);
        p.jump_if(JUMP_EQ, libc::PR_SET_PDEATHSIG as u32, Label::Notify);
        p.ret(RET_ALLOW);
        p.place(Label::PidOrGroup);
        p.load(ARG0_LOW);
        p.jump_if(JUMP_GE, 0x8000_0000, Label::Notify);
        p.jump_if(JUMP_EQ, 0, Label::Notify);
        p.place(Label::Pid);
        p.load(ARG0_LOW);
        p.jump_if(JUMP_GE, 0x8000_0000, Label::AllowPid); // a group, or no PID at all
        p.jump_if(JUMP_GT, self.last_own_pid, Label::TestResidue);
        p.place(Label::AllowPid);
        p.ret(RET_ALLOW);
        p.place(Label::Fcntl);
        p.load(ARG1_LOW);
        p.jump_if(JUMP_EQ, F_NOTIFY, Label::InvalidArgument);
        p.jump_if(JUMP_EQ, libc::F_SETLEASE as u32, Label::Notify);
        p.jump_if(JUMP_EQ, libc::F_OFD_GETLK as u32, Label::TestLock);
        p.jump_unless(JUMP_EQ, libc::F_GETLK as u32, Label::AllowResidue);
        p.place(Label::TestLock);
        p.load(ARCH);
        p.jump_if(JUMP_EQ, ARCH_X86_64, Label::Notify);
        p.ret(RET_ALLOW);
        p.place(Label::TestResidue);
        // Classic BPF has no remainder in seccomp filters, so compute p - p / M * M.
        p.op(DIV, self.modulus);
        p.op(MUL, self.modulus);
        p.op(TAX, 0);
        p.load(ARG0_LOW);
        p.op(SUB_X, 0);
        p.jump_if(JUMP_EQ, self.residue, Label::AllowResidue);
        p.place(Label::Notify);
        p.ret(RET_NOTIFY);
        p.place(Label::AllowResidue);
        p.ret(RET_ALLOW);
        p.place(Label::Refused);
        p.ret(RET_EPERM);
        p.place(Label::InvalidArgument);
        p.ret(RET_EINVAL);
        p.finish()
    }

    /// Notifies calls on System V objects that may be on another node, and calls that list objects.
    fn test_ids(&self, p: &mut Assembler) {
        for kind in ipc::ObjectKind::ALL {
            let control = kind.control();
            let by_id = match kind {
                ipc::ObjectKind::Semaphores | ipc::ObjectKind::Queue => Label::ObjectId,
                ipc::ObjectKind::Memory => Label::MemoryId,
            };
            p.place(Label::Control(kind));
            p.load(ARG0_LOW);
            p.jump_if(JUMP_GE, 0x8000_0000, Label::AllowId);
            // These two commands ignore the first argument, so programs may pass an id there.
            p.load(ARG0_LOW + 8 * control.command_at as u32);
            for command in [control.stat + 1, libc::IPC_INFO] {
                p.jump_if(JUMP_EQ, command as u32, Label::Notify);
            }
            p.load(ARG0_LOW);
            p.jump_if(JUMP_GE, ipc::FIRST_CLUSTER_ID, by_id);
            p.load(ARG0_LOW + 8 * control.command_at as u32);
            for command in [control.stat, control.stat + 2] {
                p.jump_if(JUMP_EQ, command as u32, Label::Notify);
            }
            p.ret(RET_ALLOW);
        }
        p.place(Label::ObjectId);
        p.load(ARG0_LOW);
        p.op(DIV, ipc::INDEXES * self.modulus);
        p.op(MUL, self.modulus);
        p.op(TAX, 0);
        p.load(ARG0_LOW);
        p.op(DIV, ipc::INDEXES);
        p.op(SUB_X, 0);
        p.jump_if(JUMP_EQ, self.residue, Label::AllowId);
        // Shared memory moves, so its residue does not tell where it is.
        p.place(Label::MemoryId);
        p.load(ARG0_LOW);
        p.jump_if(JUMP_GE, 0x8000_0000, Label::AllowId);
        p.jump_if(JUMP_GE, ipc::FIRST_CLUSTER_ID, Label::NotifyUnlessCookie);
        p.place(Label::AllowId);
        p.ret(RET_ALLOW);
    }

    fn test_cookie(&self, p: &mut Assembler, otherwise: Label) {
        p.load(ARG5_LOW);
        p.jump_unless(JUMP_EQ, self.cookie as u32, otherwise);
        p.load(ARG5_HIGH);
        p.jump_unless(JUMP_EQ, (self.cookie >> 32) as u32, otherwise);
        p.ret(RET_ALLOW);
    }

    /// Installs the filter on the calling thread, and so on everything that it forks from now on. Returns the filter's
    /// only listener. Needs CAP_SYS_ADMIN: the alternative, `no_new_privs`, would disable set-uid programs.
    pub fn install(&self) -> io::Result<Listener> {
        const NEW_LISTENER: libc::c_ulong = 1 << 3;
        const SPEC_ALLOW: libc::c_ulong = 1 << 2;
        // Once a notification was received, only a fatal signal can interrupt its caller (Linux 5.19). So a clone that
        // was answered either happens or its caller dies.
        const WAIT_KILLABLE_RECV: libc::c_ulong = 1 << 5;
        let mut program = self.program();
        let fprog = libc::sock_fprog {
            len: program.len() as u16,
            filter: program.as_mut_ptr(),
        };
        // SAFETY: `fprog` and the program it points to live across the call, which copies them.
        let fd = unsafe {
            libc::syscall(
                libc::SYS_seccomp,
                libc::SECCOMP_SET_MODE_FILTER,
                NEW_LISTENER | SPEC_ALLOW | WAIT_KILLABLE_RECV,
                &fprog,
            )
        };
        if fd < 0 {
            return Err(io::Error::last_os_error());
        }
        // SAFETY: the call returned a new descriptor that nobody else knows.
        let listener = Listener::from(unsafe { OwnedFd::from_raw_fd(fd as i32) });
        listener.wake_on_this_cpu();
        Ok(listener)
    }
}

#[cfg(test)]
mod tests;
