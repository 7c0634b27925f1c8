//! Has the pages that a program puts into /dev/shm count for the memory limit of its run.
//!
//! The kernel charges a page of a tmpfs to the process that allocates it, and moves no charge. So a *payer* joins the
//! run's control group, and allocates the pages before the service writes to them.

use super::guardian::socket_pair;
use crate::client::callers::Caller;
use dunlin_files::errno;
use dunlin_nest::cgroup::quota_of;
use dunlin_proto::form;
use dunlin_sys::cgroup::Hierarchy;
use dunlin_sys::confinement::{Profile, confine};
use dunlin_sys::fdpass;
use dunlin_sys::mutex::lock;
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::termination::end_after;
use rustix::event::PollFlags;
use rustix::fs::FallocateFlags;
use rustix::io::{Errno, Result};
use rustix::net::Shutdown;
use std::fs::File;
use std::io::{self, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Component, Path};
use std::sync::Mutex;
use std::time::{Duration, Instant};

/// A payer ends after so long without work, so that its group can be removed.
const IDLE_FOR: Duration = Duration::from_secs(1);
/// For how long a thread is taken to stay in its group.
const STAYS_FOR: Duration = Duration::from_millis(100);
/// How many seconds a payer may need for one page, and for how many bytes it gets one more. It may be frozen with its group.
const PATIENCE_SECONDS: u32 = 5;
const BYTES_PER_SECOND: u64 = 64 << 20;
/// The values of `oom_score_adj`. At the limit, the kernel kills the payer that allocates, and no program.
const AT_WORK: &[u8] = b"1000";
const AT_REST: &[u8] = b"0";

/// The mode, the offset and the length of fallocate(2).
type Allocation = (u32, u64, u64);

/// The service's side.
pub(super) struct Payers {
    guardian: OwnedFd,
    /// The lines of those without work, each with its group and the end of its last work.
    idle: Mutex<Vec<(String, OwnedFd, Instant)>>,
    /// The last thread that has written, and its group if that has a memory limit.
    last: Mutex<Option<(u32, Option<String>, Instant)>>,
}

impl Payers {
    pub fn new(guardian: OwnedFd) -> Payers {
        Payers {
            guardian,
            idle: Mutex::default(),
            last: Mutex::default(),
        }
    }

    /// Has a payer call fallocate(2). `None` if the caller has no memory limit, or if no payer can work in its group.
    /// Fails with ENOSPC at the limit.
    pub fn allocate(&self, caller: Caller, file: &OwnedFd, wanted: Allocation) -> Option<Result<()>> {
        let (group, bytes) = (self.group_of(caller)?, form::encode(&wanted).ok()?);
        let takes = |line: &OwnedFd| fdpass::send(line, &bytes, &[file.as_fd()], None, true).is_ok();
        let began = Instant::now();
        // A payer that has ended in another way was killed for memory.
        let is_late = || began.elapsed() + 2 * IDLE_FOR > Duration::from_secs(seconds_for(wanted).into());
        let line = match self.take_idle(&group).filter(takes) {
            Some(line) => Ok(line),
            None => self
                .hire(&group)?
                .and_then(|line| takes(&line).then_some(line).ok_or(Errno::NOSPC)),
        };
        match line.and_then(|line| Ok((read_result(&line).ok_or(Errno::NOSPC)?, line))) {
            Ok((result, line)) => {
                lock(&self.idle).push((group, line, Instant::now()));
                Some(result.map_err(|error| if error == Errno::NOMEM { Errno::NOSPC } else { error }))
            }
            Err(error) => (!is_late()).then_some(Err(error)),
        }
    }

    fn group_of(&self, caller: Caller) -> Option<String> {
        if let Some((thread, group, since)) = &*lock(&self.last)
            && *thread == caller.thread
            && since.elapsed() < STAYS_FOR
        {
            return group.clone();
        }
        let group = limited_group(&caller.dir().text("cgroup").ok()?).map(String::from);
        *lock(&self.last) = Some((caller.thread, group.clone(), Instant::now()));
        group
    }

    fn take_idle(&self, group: &str) -> Option<OwnedFd> {
        let mut idle = lock(&self.idle);
        idle.retain(|(.., since)| since.elapsed() < IDLE_FOR);
        let at = idle.iter().rposition(|(its, ..)| its == group)?;
        Some(idle.remove(at).1)
    }

    /// A payer says first whether it has joined its group.
    fn hire(&self, group: &str) -> Option<Result<OwnedFd>> {
        let (line, theirs) = socket_pair().ok()?;
        fdpass::send(&self.guardian, group.as_bytes(), &[theirs.as_fd()], None, false).ok()?;
        drop(theirs);
        let deadline = Instant::now() + Duration::from_secs(PATIENCE_SECONDS.into()) - IDLE_FOR;
        dunlin_sys::poll::until(&line, PollFlags::IN, deadline)
            .ok()?
            .then_some(())?;
        match read_result(&line) {
            None => Some(Err(Errno::NOSPC)),
            Some(joined) => joined.ok().map(|()| Ok(line)),
        }
    }
}

fn seconds_for((.., length): Allocation) -> u32 {
    PATIENCE_SECONDS + (length / BYTES_PER_SECOND).min(u16::MAX.into()) as u32
}

/// The group of the memory controller in the text of `/proc/PID/cgroup`, if that belongs to a run with a memory limit.
fn limited_group(text: &str) -> Option<&str> {
    let group_of = |controller| {
        text.lines().find_map(|line| {
            let (controllers, group) = line.split_once(':')?.1.split_once(':')?;
            controllers.split(',').any(|it| it == controller).then_some(group)
        })
    };
    group_of("memory").or(group_of("")).filter(|it| has_limit(it))
}

fn has_limit(group: &str) -> bool {
    let (group, is_plain) = (Path::new(group), |part| part != Component::ParentDir);
    let mut quotas = group.ancestors().filter_map(quota_of);
    group.components().all(is_plain) && quotas.any(|it| it.limits.memory_bytes.is_some())
}

/// `None` if the payer has ended.
fn read_result(line: &OwnedFd) -> Option<Result<()>> {
    let mut number = [0; 4];
    match (rustix::io::read(line, &mut number).ok()?, i32::from_ne_bytes(number)) {
        (4, 0) => Some(Ok(())),
        (4, error @ 1..4096) => Some(Err(Errno::from_raw_os_error(error))),
        _ => None,
    }
}

fn write_result(line: &OwnedFd, result: Result<()>) -> io::Result<()> {
    let number = result.err().map_or(0, Errno::raw_os_error);
    Ok(rustix::io::write(line, &number.to_ne_bytes()).map(drop)?)
}

/// The process of a payer.
pub(super) fn serve(line: &OwnedFd, group: &str) -> io::Result<()> {
    end_after(PATIENCE_SECONDS);
    let mut score = match join(group) {
        Ok(score) => score,
        Err(error) => {
            tracing::warn!(%error, group, "what a program writes to /dev/shm does not count for its memory limit");
            return write_result(line, Err(errno(error)));
        }
    };
    let mut result = Ok(());
    while write_result(line, result).is_ok() {
        if !dunlin_sys::poll::until(line, PollFlags::IN, Instant::now() + IDLE_FOR)? {
            // A request that was sent meanwhile is still read, and a later one fails at its sender.
            rustix::net::shutdown(line, Shutdown::Read)?;
        }
        let Ok(request) = fdpass::receive(line, true) else {
            break;
        };
        let wanted @ (mode, offset, length): Allocation = form::decode(&request.bytes)?;
        let file = request.fds.first().ok_or(io::ErrorKind::InvalidData)?;
        end_after(seconds_for(wanted));
        score.write_all(AT_WORK)?;
        result = rustix::fs::fallocate(file, FallocateFlags::from_bits_retain(mode), offset, length);
        score.write_all(AT_REST)?;
        end_after(PATIENCE_SECONDS);
    }
    Ok(())
}

/// Returns the payer's `oom_score_adj`. The group may be at its limit, so joining is the last step.
fn join(group: &str) -> io::Result<File> {
    rustix::thread::set_name(c"dunlin-payer")?;
    let hierarchy = Hierarchy::of(&ProcDir::own().text("mountinfo")?, "memory").filter(|_| has_limit(group));
    let hierarchy = hierarchy.ok_or(io::ErrorKind::NotFound)?;
    let open = |path: &Path| File::options().write(true).open(path);
    let mut members = open(
        &hierarchy
            .mount()
            .join(group.trim_start_matches('/'))
            .join("cgroup.procs"),
    )?;
    let mut score = open(&ProcDir::own().path("oom_score_adj"))?;
    score.write_all(AT_WORK)?;
    confine(Profile::ShmService)?;
    members.write_all(b"0").map(|()| score)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_run_with_a_memory_limit_gets_a_payer() {
        let run = "/dunlin/c/n/limited-a-max-4096-max";
        assert_eq!(limited_group(&format!("0::{run}\n")), Some(run));
        let fenced = format!("{run}/entangled");
        assert_eq!(limited_group(&format!("0::{fenced}\n")), Some(&*fenced));
        assert_eq!(limited_group(&format!("4:cpu,memory:{run}\n0::{fenced}\n")), Some(run));
        for text in [
            format!("4:memory:/\n0::{run}\n"),
            format!("0::{run}/../other\n"),
            "0::/dunlin/c/n/limited-a-50-max-max\n".into(),
            "0::/dunlin/c/n/unlimited\n".into(),
        ] {
            assert_eq!(limited_group(&text), None, "{text}");
        }
    }
}
