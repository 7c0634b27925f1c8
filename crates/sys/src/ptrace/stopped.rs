//! A stopped traced thread: reads and sets its state, and lets it run.

use super::{Options, Origin, Registers, Running, Stop, Stopped, Trace, TraceError, request, request_count};
use std::mem::MaybeUninit;

const MAX_XSTATE_BYTES: usize = 16 << 10;
const NT_X86_XSTATE: usize = 0x202;
const PTRACE_PEEKSIGINFO: libc::c_uint = 0x4209;
const PTRACE_GETSIGMASK: libc::c_uint = 0x420a;
const PTRACE_SETSIGMASK: libc::c_uint = 0x420b;
const PTRACE_SECCOMP_GET_FILTER: libc::c_uint = 0x420c;
const PTRACE_GET_RSEQ_CONFIGURATION: libc::c_uint = 0x420f;
const PTRACE_GET_DISPATCH: libc::c_uint = 0x4211;

impl Stopped {
    /// The thread with this TID, if this OS thread traces it and it is stopped.
    ///
    /// # Errors
    ///
    /// [`TraceError::Gone`] otherwise.
    pub fn find(tid: i32) -> Result<Stopped, TraceError> {
        let thread = Stopped::assume(tid);
        // The kernel answers this request only for a stopped tracee of the calling OS thread.
        thread.signal_mask()?;
        Ok(thread)
    }

    /// Like [`Stopped::find`], but unchecked. If the thread is not stopped, requests fail with [`TraceError::Gone`].
    pub(crate) fn assume(tid: i32) -> Stopped {
        Stopped {
            tid,
            _trace: Trace::begin(),
        }
    }

    /// A second value for this thread. Whoever lets the thread run by it must stop it again before this one is used.
    pub(crate) fn another(&self) -> Stopped {
        Stopped::assume(self.tid)
    }

    /// The thread's TID in the tracer's PID namespace.
    pub fn tid(&self) -> i32 {
        self.tid
    }

    /// The general registers of the thread.
    pub fn registers(&self) -> Result<Registers, TraceError> {
        let mut registers = MaybeUninit::<Registers>::uninit();
        request(
            self.tid,
            "PTRACE_GETREGS",
            libc::PTRACE_GETREGS,
            0,
            registers.as_mut_ptr() as usize,
        )?;
        // SAFETY: the kernel filled the whole structure, or the request above would have failed.
        Ok(unsafe { registers.assume_init() })
    }

    /// Sets the general registers. From `orig_rax` and `rax` the kernel decides whether it restarts a system call.
    pub fn set_registers(&self, registers: &Registers) -> Result<(), TraceError> {
        request(
            self.tid,
            "PTRACE_SETREGS",
            libc::PTRACE_SETREGS,
            0,
            registers as *const _ as usize,
        )
    }

    /// Appends the extended state (x87, SSE, AVX, …) to `into`, in the layout of the XSAVE instruction.
    pub fn xstate(&self, into: &mut Vec<u8>) -> Result<(), TraceError> {
        let mut state = [0u8; MAX_XSTATE_BYTES];
        let mut part = libc::iovec {
            iov_base: state.as_mut_ptr().cast(),
            iov_len: state.len(),
        };
        request(
            self.tid,
            "PTRACE_GETREGSET",
            libc::PTRACE_GETREGSET,
            NT_X86_XSTATE,
            &raw mut part as usize,
        )?;
        into.extend_from_slice(&state[..part.iov_len.min(MAX_XSTATE_BYTES)]);
        Ok(())
    }

    /// Sets the extended state, in the layout of the XSAVE instruction.
    pub fn set_xstate(&self, state: &[u8]) -> Result<(), TraceError> {
        let part = libc::iovec {
            iov_base: state.as_ptr().cast_mut().cast(),
            iov_len: state.len(),
        };
        request(
            self.tid,
            "PTRACE_SETREGSET",
            libc::PTRACE_SETREGSET,
            NT_X86_XSTATE,
            &raw const part as usize,
        )
    }

    /// The blocked signals. Inside sigsuspend(2), ppoll(2) and the like, this is the mask that the kernel restores
    /// after the call.
    pub fn signal_mask(&self) -> Result<u64, TraceError> {
        let mut mask = 0u64;
        request(
            self.tid,
            "PTRACE_GETSIGMASK",
            PTRACE_GETSIGMASK,
            8,
            &raw mut mask as usize,
        )?;
        Ok(mask)
    }

    /// Sets the blocked signals; bit 0 is signal 1.
    pub fn set_signal_mask(&self, mask: u64) -> Result<(), TraceError> {
        request(
            self.tid,
            "PTRACE_SETSIGMASK",
            PTRACE_SETSIGMASK,
            8,
            &raw const mask as usize,
        )
    }

    /// The pending signals as `siginfo_t`: those of the whole process if `shared`, else those of the thread alone. They
    /// stay pending.
    pub fn pending_signals(&self, shared: bool) -> Result<Vec<[u8; 128]>, TraceError> {
        const BATCH: usize = 32;
        let mut all = Vec::new();
        let mut batch = [[0u8; 128]; BATCH];
        loop {
            let args = PeekSiginfo {
                offset: all.len() as u64,
                flags: u32::from(shared),
                count: BATCH as i32,
            };
            let got = request_count(
                self.tid,
                "PTRACE_PEEKSIGINFO",
                PTRACE_PEEKSIGINFO,
                &raw const args as usize,
                batch.as_mut_ptr() as usize,
            )?;
            all.extend_from_slice(&batch[..got.min(BATCH)]);
            if got < BATCH {
                return Ok(all);
            }
        }
    }

    /// The thread's registration for restartable sequences (rseq), if it has one.
    pub fn rseq(&self) -> Result<Option<Rseq>, TraceError> {
        let mut rseq = Rseq::default();
        request_count(
            self.tid,
            "PTRACE_GET_RSEQ_CONFIGURATION",
            PTRACE_GET_RSEQ_CONFIGURATION,
            size_of::<Rseq>(),
            &raw mut rseq as usize,
        )?;
        Ok((rseq.pointer != 0).then_some(rseq))
    }

    /// One of the thread's seccomp filters, as the bytes of an array of `sock_filter`. The oldest filter has index 0;
    /// past the newest the answer is `None`. Needs CAP_SYS_ADMIN.
    pub fn seccomp_filter(&self, index: usize) -> Result<Option<Vec<u8>>, TraceError> {
        let ask = |buffer: usize| {
            request_count(
                self.tid,
                "PTRACE_SECCOMP_GET_FILTER",
                PTRACE_SECCOMP_GET_FILTER,
                index,
                buffer,
            )
        };
        let count = match ask(0) {
            Ok(count) => count,
            Err(TraceError::Refused { errno, .. }) if errno.0 == libc::ENOENT || errno.0 == libc::EINVAL => {
                return Ok(None);
            }
            Err(other) => return Err(other),
        };
        let mut filter = vec![0u8; count * 8];
        ask(filter.as_mut_ptr() as usize)?;
        Ok(Some(filter))
    }

    /// Replaces the options of [`Running::seize`].
    pub fn set_options(&self, options: Options) -> Result<(), TraceError> {
        request(
            self.tid,
            "PTRACE_SETOPTIONS",
            libc::PTRACE_SETOPTIONS,
            0,
            options.bits() as usize,
        )
    }

    /// Sets what [`Stopped::dispatch`] has read.
    pub fn set_dispatch(&self, dispatch: [u64; 4]) -> Result<(), TraceError> {
        request(
            self.tid,
            "PTRACE_SET_SYSCALL_USER_DISPATCH_CONFIG",
            PTRACE_GET_DISPATCH - 1,
            size_of_val(&dispatch),
            dispatch.as_ptr() as usize,
        )
    }

    /// How the thread answers its own calls (PR_SET_SYSCALL_USER_DISPATCH). Linux before 6.4 does not tell.
    pub fn dispatch(&self) -> Result<Option<[u64; 4]>, TraceError> {
        // Four words: the mode, the address of the selector, and the start and length of the code that is exempt.
        let mut dispatch = [0u64; 4];
        let (size, into) = (size_of_val(&dispatch), dispatch.as_mut_ptr() as usize);
        match request(
            self.tid,
            "PTRACE_GET_SYSCALL_USER_DISPATCH_CONFIG",
            PTRACE_GET_DISPATCH,
            size,
            into,
        ) {
            Ok(()) => Ok((dispatch[0] != 0).then_some(dispatch)),
            Err(TraceError::Refused { .. }) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Suspends the thread's seccomp filters until the thread is detached, so that they do not judge injected calls.
    /// `false` if the kernel refuses: it demands CAP_SYS_ADMIN, and that no filter applies to the tracer itself.
    ///
    /// The thread must run nothing of the program until it is detached: that code would run outside its sandbox. The
    /// options of [`Running::seize`] are lost. See PTRACE_O_SUSPEND_SECCOMP in ptrace(2).
    pub fn suspend_filters(&self) -> Result<bool, TraceError> {
        let options = Options {
            suspend_seccomp: true,
            ..Options::default()
        };
        match self.set_options(options) {
            Ok(()) => Ok(true),
            Err(TraceError::Refused { errno, .. }) if [libc::EPERM, libc::EINVAL].contains(&errno.0) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Has the thread's filters apply again after [`Stopped::suspend_filters`].
    pub fn apply_filters(&self) -> Result<(), TraceError> {
        self.set_options(Options::default())
    }

    /// Sends a signal to this thread of `process` alone. The thread takes it before those of the process.
    pub fn send_signal(&self, process: i32, signal: i32) -> Result<(), TraceError> {
        // SAFETY: a system call without pointers.
        let sent = crate::check(unsafe { libc::syscall(libc::SYS_tgkill, process, self.tid, signal) });
        sent.map(drop).map_err(|_| TraceError::Gone { tid: self.tid })
    }

    /// Lets the thread run. `signal` is delivered if the thread was stopped by [`Stop::Signal`]; 0 delivers none.
    pub fn resume(self, signal: i32) -> Result<Running, TraceError> {
        request(self.tid, "PTRACE_CONT", libc::PTRACE_CONT, 0, signal as usize)?;
        Ok(Running {
            tid: self.tid,
            _trace: Trace::begin(),
        })
    }

    /// Lets the thread run until it next enters or leaves a system call. For `signal` see [`Stopped::resume`].
    pub fn resume_to_syscall(self, signal: i32) -> Result<Running, TraceError> {
        request(self.tid, "PTRACE_SYSCALL", libc::PTRACE_SYSCALL, 0, signal as usize)?;
        Ok(Running {
            tid: self.tid,
            _trace: Trace::begin(),
        })
    }

    /// Leaves the thread in its group-stop and has the kernel report when SIGCONT ends that.
    pub fn listen(self) -> Result<Running, TraceError> {
        request(self.tid, "PTRACE_LISTEN", libc::PTRACE_LISTEN, 0, 0)?;
        Ok(Running {
            tid: self.tid,
            _trace: Trace::begin(),
        })
    }

    /// Ends the tracing. The thread runs on and receives `signal` (0: none).
    pub fn detach(self, signal: i32) -> Result<(), TraceError> {
        request(self.tid, "PTRACE_DETACH", libc::PTRACE_DETACH, 0, signal as usize)
    }

    /// The error for a caller who had expected another stop.
    pub fn unexpected(&self, stop: Stop) -> TraceError {
        let at = match stop {
            Stop::Signal(_) => self.origin().ok(),
            _ => None,
        };
        TraceError::Unexpected {
            tid: self.tid,
            stop,
            at,
        }
    }

    fn origin(&self) -> Result<Origin, TraceError> {
        let mut info = [0u64; 16];
        request(
            self.tid,
            "PTRACE_GETSIGINFO",
            libc::PTRACE_GETSIGINFO,
            0,
            info.as_mut_ptr() as usize,
        )?;
        Ok(Origin {
            code: info[1] as u32 as i32,
            address: info[2],
            instruction: self.registers()?.rip,
        })
    }

    pub(super) fn event_message(&self) -> Result<u64, TraceError> {
        let mut message: libc::c_ulong = 0;
        request(
            self.tid,
            "PTRACE_GETEVENTMSG",
            libc::PTRACE_GETEVENTMSG,
            0,
            &raw mut message as usize,
        )?;
        Ok(message)
    }
}

/// A thread's registration for restartable sequences, see rseq(2).
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Rseq {
    /// The address of the thread's `struct rseq`.
    pub pointer: u64,
    /// The registered size of that structure, in bytes.
    pub size: u32,
    /// The signature that must stand before every abort handler.
    pub signature: u32,
    /// The flags of the registration.
    pub flags: u32,
    pad: u32,
}

#[repr(C)]
struct PeekSiginfo {
    offset: u64,
    flags: u32,
    count: i32,
}
