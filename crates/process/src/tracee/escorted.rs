//! What an [escort] does at each signal of its thread.
//!
//! A notified call that the signal has ended before init received it starts again after the handler. And a traced thread
//! is woken by signals that it ignores, so the call that such a signal has ended [goes on](super::woken).

use super::borrowed::Borrowed;
use super::known_sleeps::arguments_of;
use super::{woken, writes};
use dunlin_proto::ids::Pid;
use dunlin_sys::nr;
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::procfs::fdinfo::FdInfo;
use dunlin_sys::ptrace::{Registers, Stopped, TraceError, escort};
use dunlin_sys::restart::{ERESTARTNOINTR, ERESTARTSYS};
use dunlin_sys::seccomp;
use rustix::fs::{FileType, Mode, OFlags, ResolveFlags};
use std::ffi::OsString;
use std::fs::File;
use std::io;
use std::os::unix::ffi::OsStringExt;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::time::Duration;

/// SIGCHLD, SIGCONT, SIGURG and SIGWINCH.
const IGNORED_BY_DEFAULT: u64 = 1 << 16 | 1 << 17 | 1 << 22 | 1 << 27;
const PATH_MAX: usize = 4096;

/// Gives a thread an escort for so long from now. `tid` and `host` are its TIDs in the nest and on this machine. The escort
/// counts for the share of its real user.
pub fn order(tid: Pid, host: i32, lasts: Duration, settled: escort::Settled) {
    if let Ok(status) = ProcDir::process(host).status() {
        escort::order(host, tid.0, status.uids[0], lasts, on_stop, settled);
    }
}

fn on_stop(thread: Stopped, signal: Option<i32>) -> Result<(), TraceError> {
    let (tid, registers) = (thread.tid(), thread.registers()?);
    if was_ended_unseen(tid, &registers).unwrap_or(false) {
        thread.set_registers(&Registers {
            rax: ERESTARTNOINTR as u64,
            ..registers
        })?;
    } else if woken::may_have_ended(&registers) && signal.is_none_or(|signal| is_ignored(tid, signal)) {
        let mut thread = Borrowed::new(thread)?;
        woken::repeat_call(&mut thread);
        woken::continue_write(&mut thread);
        return thread.release();
    }
    thread.resume(signal.unwrap_or(0)).map(drop)
}

fn is_ignored(tid: i32, signal: i32) -> bool {
    let ignored = ProcDir::process(tid)
        .status()
        .map_or(0, |status| status.ignored | IGNORED_BY_DEFAULT & !status.caught);
    ignored & 1 << (signal - 1) != 0
}

/// Whether a thread was interrupted in a notified call which has nothing else to wait for than its answer.
fn was_ended_unseen(tid: i32, registers: &Registers) -> io::Result<bool> {
    let (number, arguments) = (registers.orig_rax as i64, arguments_of(registers));
    if registers.rax as i64 != ERESTARTSYS || !seccomp::may_be_notified(number, arguments) {
        return Ok(false);
    }
    let dir = ProcDir::process(tid);
    let memory = File::open(dir.path("mem"))?;
    // The 32-bit entry has other numbers.
    if !writes::has_returned(registers, &memory) {
        return Ok(false);
    }
    let never_blocks = |flags: u64| flags & u64::from(OFlags::NONBLOCK.bits()) != 0;
    Ok(match number {
        nr::MQ_TIMEDSEND | nr::MQ_TIMEDRECEIVE => {
            let info = dir.text(&format!("fdinfo/{}", arguments[0] as i32))?;
            FdInfo::parse(&info).is_ok_and(|info| never_blocks(info.flags.into()))
        }
        nr::OPENAT => never_blocks(arguments[2]) || !may_block_opening(&dir, &memory, arguments[1])?,
        _ => true,
    })
}

/// Whether the path at `address` names a FIFO or a device. If a thread has just waited for one, its name is cached, so no
/// file system needs to be asked.
fn may_block_opening(dir: &ProcDir, memory: &File, address: u64) -> io::Result<bool> {
    let mut path = vec![0; PATH_MAX];
    let read = memory.read_at(&mut path, address)?;
    let length = path[..read].iter().position(|byte| *byte == 0);
    path.truncate(length.ok_or(io::ErrorKind::InvalidData)?);
    let (start, resolve) = match path.starts_with(b"/") {
        true => ("root", ResolveFlags::IN_ROOT),
        false => ("cwd", ResolveFlags::empty()),
    };
    let flags = OFlags::PATH | OFlags::CLOEXEC;
    let start = rustix::fs::open(dir.path(start), flags, Mode::empty())?;
    let path = PathBuf::from(OsString::from_vec(path));
    let Ok(file) = dunlin_sys::cached_path::open(start, &path, OFlags::NOFOLLOW, resolve) else {
        return Ok(false);
    };
    let cached = rustix::fs::AtFlags::EMPTY_PATH | rustix::fs::AtFlags::STATX_DONT_SYNC;
    let mode = rustix::fs::statx(file, "", cached, rustix::fs::StatxFlags::TYPE)?.stx_mode;
    let kind = FileType::from_raw_mode(mode.into());
    Ok(!matches!(kind, FileType::RegularFile | FileType::Directory))
}
