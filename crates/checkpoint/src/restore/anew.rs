//! Makes a surrogate execute its program anew, before it becomes a process again.
//!
//! After that, its address space is its own and its clocks can be set. If the daemon dies meanwhile, the task is still
//! a surrogate, or becomes one again.

use dunlin_process::descriptors::Kit;
use dunlin_process::error::{During, RestoreError};
use dunlin_process::files::{FileRoot, proc_fd};
use dunlin_process::image::Plan;
use dunlin_process::obstacle::obstacle;
use dunlin_process::tracee::SCRIPT_MASK;
use dunlin_process::tracee::install::Wanted;
use dunlin_process::tracee::privileges::CAP_SYS_ADMIN;
use dunlin_proto::control::Obstacle;
use dunlin_proto::ids::Pid;
use dunlin_sys::nr;
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::procfs::status::Status;
use dunlin_sys::ptrace::{Running, Stopped, TraceError};
use std::fs::OpenOptions;
use std::os::fd::OwnedFd;
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::time::{Duration, Instant};

const AT_EMPTY_PATH: u64 = 0x1000;
const NO_CHANGE: u64 = u32::MAX as u64;
const STOP_PATIENCE: Duration = Duration::from_secs(2);

/// Stops a surrogate while it waits for signals. At any other place, it may have taken a signal that it has not
/// reported yet.
pub(crate) fn stop_at_rest(mut running: Running) -> Result<Stopped, TraceError> {
    let deadline = Instant::now() + STOP_PATIENCE;
    loop {
        let (thread, _) = running.stop(deadline)?;
        let registers = thread.registers()?;
        if registers.orig_rax as i64 == nr::RT_SIGTIMEDWAIT && (registers.rax as i64) < 0 {
            return Ok(thread);
        }
        running = thread.resume(0)?;
        std::thread::yield_now();
    }
}

/// Makes the task execute the surrogate program anew. If this daemon dies before the loop is planted, the task is a
/// surrogate by itself. Returns `exe`, the program's file, which the caller must still give to the task.
///
/// The kernel lets an ordinary user's task change its program only by executing it (see PR_SET_MM_MAP in prctl(2)).
/// Such a task executes `exe` itself, but is stopped before the first instruction, and `None` is returned. If this
/// daemon dies at that moment, the task dies too, and the move fails.
///
/// With `keeps_memory`, only such a task executes anything.
pub(crate) fn start_anew(
    plan: &Plan,
    host: i32,
    thread: &Stopped,
    clock_offsets_ns: [(i64, i64); 2],
    exe: OwnedFd,
    keeps_memory: bool,
    kit: &mut Kit<'_>,
) -> Result<Option<OwnedFd>, RestoreError> {
    /// CAP_SYS_ADMIN and CAP_CHECKPOINT_RESTORE.
    const MAY_BE_GIVEN: u64 = 1 << 21 | 1 << 40;
    let (pid, dir) = (plan.image.lineage.pid, ProcDir::process(host));
    let at = syscall_address(pid, &dir)?;
    // If the real, effective or saved user is root, become root for the restore. The final credentials are set last.
    thread
        .inject(at, nr::SETRESUID, [NO_CHANGE, 0, NO_CHANGE, 0, 0, 0])
        .during(pid, "regaining privilege")?;
    thread
        .inject(at, nr::CLOSE_RANGE, [0, u64::from(u32::MAX), 0, 0, 0, 0])
        .during(pid, "closing descriptors")?;
    set_clocks(pid, &dir, thread, at, clock_offsets_ns)?;
    enter_file_root(plan, &dir, thread, at, kit)?;
    let effective = dir.status().during(pid, "reading its capabilities")?.capabilities[2];
    let (program, exe) = match effective & MAY_BE_GIVEN {
        0 => (exe, None),
        _ if keeps_memory => return enter_clocks(pid, &dir, thread, at, kit).map(|()| Some(exe)),
        _ => {
            let surrogate = kit.surrogate.try_clone_to_owned();
            (surrogate.during(pid, "executing its program")?, Some(exe))
        }
    };
    kit.install_by(
        pid,
        thread,
        at,
        vec![Wanted {
            fd: Arc::new(program),
            number: 3,
            close_on_exec: true,
        }],
    )?;
    let place = (thread.registers().during(pid, "reading registers")?.rsp - 1024) & !15;
    // The memory at `place` has an empty string, the name, and an argument vector with that name.
    let mut words = [0u8; 64];
    words[..8].copy_from_slice(&(place + 32).to_le_bytes());
    let comm = dir.bytes("comm").unwrap_or_default();
    let name = &comm.trim_ascii_end()[..comm.trim_ascii_end().len().min(15)];
    words[32..32 + name.len()].copy_from_slice(name);
    OpenOptions::new()
        .write(true)
        .open(dir.path("mem"))
        .and_then(|memory| memory.write_all_at(&words, place))
        .during(pid, "writing arguments")?;
    let arguments = [3, place + 16, place, 0, AT_EMPTY_PATH, 0];
    let executed = thread
        .inject_exec(at, nr::EXECVEAT, arguments)
        .during(pid, "executing the program")?;
    executed.during(pid, "executing the program")?;
    thread.set_signal_mask(SCRIPT_MASK).during(pid, "blocking signals")?;
    Ok(exe)
}

/// Gives the blank the mount namespace of its process's file root. An ordinary user's task cannot change that. It has
/// inherited the one of its parent, which is right unless a relative has left its files behind.
fn enter_file_root(plan: &Plan, dir: &ProcDir, thread: &Stopped, at: u64, kit: &Kit<'_>) -> Result<(), RestoreError> {
    const STEP: &str = "entering its file root";
    const CLONE_NEWNS: u64 = 0x2_0000;
    const EPERM: i64 = 1;
    let (pid, files) = (
        plan.image.lineage.pid,
        if plan.mounts.is_some() {
            &kit.files
        } else {
            kit.files.outer()
        },
    );
    let Some(namespace) = files.file_root().map(FileRoot::namespace) else {
        return Ok(());
    };
    if dir.link("ns/mnt").during(pid, STEP)? == std::fs::read_link(proc_fd(&namespace)).during(pid, STEP)? {
        return Ok(());
    }
    let wanted = Wanted {
        fd: Arc::new(namespace.try_clone_to_owned().during(pid, STEP)?),
        number: 3,
        close_on_exec: true,
    };
    kit.install_by(pid, thread, at, vec![wanted])?;
    match thread
        .inject(at, nr::SETNS, [3, CLONE_NEWNS, 0, 0, 0, 0])
        .during(pid, STEP)?
    {
        0 => Ok(()),
        answer if answer == -EPERM => Err(RestoreError::Obstacles(vec![obstacle(
            pid,
            "file",
            format_args!("the file root of process {pid}"),
            "its entry on the destination has the files of another node, and only root's programs can change that",
            "choose another node; or add --leave-files if its relatives there have that node's files, or else leave it out",
        )])),
        answer => Err(dunlin_sys::Errno(-answer as i32)).during(pid, STEP),
    }
}

/// Gives the blank a time namespace of its own if its clocks do not fit the process's clocks, within the precision of
/// the measurement. The blank enters the namespace by the exec. See time_namespaces(7).
fn set_clocks(
    pid: Pid,
    dir: &ProcDir,
    thread: &Stopped,
    at: u64,
    bounds_ns: [(i64, i64); 2],
) -> Result<(), RestoreError> {
    const EPERM: i64 = 1;
    const CLONE_NEWTIME: u64 = 0x80;
    let now = dunlin_process::tracee::clocks::clock_offsets(dir);
    let wanted_ns = [0, 1].map(|i| choose_offset(now[i], bounds_ns[i]));
    if now == wanted_ns {
        return Ok(());
    }
    let answer = thread
        .inject(at, nr::UNSHARE, [CLONE_NEWTIME, 0, 0, 0, 0, 0])
        .during(pid, "unshare")?;
    if answer == -EPERM {
        let behind = clocks_behind(pid, [0, 1].map(|i| wanted_ns[i].saturating_sub(now[i])));
        return behind.map_or(Ok(()), |obstacle| Err(RestoreError::Obstacles(vec![obstacle])));
    }
    if answer < 0 {
        return Err(dunlin_sys::Errno(-answer as i32)).during(pid, "making a time namespace");
    }
    dunlin_process::tracee::clocks::advance(dir, [0, 1].map(|i| wanted_ns[i] - now[i]))
        .during(pid, "setting its clocks")
}

/// Has the blank enter the time namespace of [`set_clocks`] without an exec, and leaves it without descriptors as that would.
fn enter_clocks(pid: Pid, dir: &ProcDir, thread: &Stopped, at: u64, kit: &Kit<'_>) -> Result<(), RestoreError> {
    const STEP: &str = "entering its time namespace";
    if dir.link("ns/time").ok() != dir.link("ns/time_for_children").ok() {
        let wanted = Wanted {
            fd: Arc::new(OwnedFd::from(
                std::fs::File::open(dir.path("ns/time_for_children")).during(pid, STEP)?,
            )),
            number: 3,
            close_on_exec: true,
        };
        kit.install_by(pid, thread, at, vec![wanted])?;
        let answer = thread.inject(at, nr::SETNS, [3, 0, 0, 0, 0, 0]).during(pid, STEP)?;
        if answer < 0 {
            return Err(dunlin_sys::Errno(-answer as i32)).during(pid, STEP);
        }
    }
    let closed = thread.inject(at, nr::CLOSE_RANGE, [0, u64::from(u32::MAX), 0, 0, 0, 0]);
    closed.during(pid, "closing descriptors").map(drop)
}

/// Whether a surrogate with these credentials may make a time namespace. That of an ordinary user may not.
pub(super) fn may_set_clocks(status: &Status) -> bool {
    status.uids[..3].contains(&0) || status.capabilities[2] & CAP_SYS_ADMIN != 0
}

/// Reports clocks that cannot be set and are so many nanoseconds behind those of a process.
///
/// A step forwards is to the program as if it had been stopped. A small step back is tolerable too: the freeze lasts until
/// the clocks have caught up.
pub(super) fn clocks_behind(pid: Pid, [monotonic_ns, boottime_ns]: [i64; 2]) -> Option<Obstacle> {
    const BEARABLE_NS: i64 = 100_000_000;
    let behind_ns = monotonic_ns.max(boottime_ns);
    (behind_ns >= BEARABLE_NS).then(|| {
        obstacle(
            pid,
            "kernel",
            "the monotonic clock",
            format!(
                "the nodes' clocks have drifted apart since the process left, and it would go back by {} ms; only \
                 root's programs can be given other clocks at home",
                behind_ns / 1_000_000
            ),
            "move it to another node; keep the machines' clocks in step by NTP, and do not suspend them",
        )
    })
}

/// Chooses the offset of a clock that was measured to lie between `least` and `most`. If the present offset may be
/// right, it is kept, so that errors do not add up over many moves. Otherwise, it is the middle.
fn choose_offset(now: i64, (least, most): (i64, i64)) -> i64 {
    if (least..=most).contains(&now) {
        now
    } else {
        least + (most - least) / 2
    }
}

fn syscall_address(pid: Pid, dir: &ProcDir) -> Result<u64, RestoreError> {
    dunlin_sys::foothold::syscall_instruction(dir).during(pid, "finding the vDSO")
}

#[cfg(test)]
mod tests {
    use super::choose_offset;

    #[test]
    fn a_clock_that_may_be_right_is_not_changed() {
        assert_eq!(choose_offset(0, (-200_000, 3_000_000)), 0);
        assert_eq!(choose_offset(0, (1_000, 3_000)), 2_000);
        assert_eq!(choose_offset(5_000, (1_000, 3_000)), 2_000);
        assert_eq!(choose_offset(-7, (-9, -9)), -9);
    }
}
