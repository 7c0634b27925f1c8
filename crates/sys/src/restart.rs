//! The results by which the kernel starts an interrupted system call again (`linux/errno.h`).
//!
//! They are negative, as a tracer finds them in `rax`. A program never sees them.

/// The call starts again, unless a handler without SA_RESTART runs. Then it fails with EINTR.
pub const ERESTARTSYS: i64 = -512;
/// The call starts again, whatever signal comes.
pub const ERESTARTNOINTR: i64 = -513;
/// The call starts again, unless a handler runs. Then it fails with EINTR.
pub const ERESTARTNOHAND: i64 = -514;
/// Like [`ERESTARTNOHAND`], but the call goes on by restart_syscall(2), with the rest of its timeout.
pub const ERESTART_RESTARTBLOCK: i64 = -516;
