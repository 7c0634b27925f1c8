//! Reads the mappings of many processes. Each user can hold the lock that this needs for its own. See docs/design/stalls.md.

use super::nest_pid;
use crate::obstacle::{obstacle, passing};
use dunlin_proto::control::Obstacle;
use dunlin_proto::ids::Pid;
use dunlin_sys::holders;
use dunlin_sys::stall::{Subject, Task};
use std::os::fd::AsFd;
use std::time::Duration;

const SEARCH: Task = Task::per_call("mappings", Duration::from_secs(1));

/// A process whose mappings are not known.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("it is unknown how process {pid} uses the same memory, if at all: its mappings cannot be read now")]
pub struct Unread {
    pid: Pid,
    host: i32,
}

impl Unread {
    /// One of these processes that may map the file that `open` gives. The kernel tells who maps a file, unless it has no BTF
    /// or the file is on overlayfs or FUSE.
    pub fn that_may_map<F: AsFd>(all: &[Unread], open: impl FnOnce() -> Option<F>) -> Option<Unread> {
        let first = *all.first()?;
        match open().and_then(|file| holders::mappers(file.as_fd())) {
            Some(mappers) => all.iter().copied().find(|unread| mappers.contains(&unread.host)),
            None => Some(first),
        }
    }

    /// The obstacle for the move of a process with shared memory.
    pub fn obstacle(self, pid: Pid) -> Obstacle {
        let hint = "try again; if that process waits for a FUSE server, end the server";
        passing(obstacle(pid, "sharing", "shared memory", self.to_string(), hint))
    }
}

/// Calls `read` for each of these PIDs on this machine, in their order. That takes one worker, or none for no process.
pub fn search<T: Send + 'static>(
    hosts: impl IntoIterator<Item = i32>,
    read: impl Fn(i32) -> T + Send + Sync + 'static,
) -> Vec<Result<T, Unread>> {
    let hosts = Vec::from_iter(hosts);
    let found = SEARCH.each(hosts.iter().map(|host| (Subject::Process(*host), *host)), read);
    let all = found.into_iter().zip(hosts);
    let unread = |host| Unread {
        pid: nest_pid(host),
        host,
    };
    all.map(|(found, host)| found.map_err(|_| unread(host))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Read;
    use std::process::{Command, Stdio};

    fn unread(host: i32) -> Unread {
        Unread { pid: Pid(0), host }
    }

    #[test]
    fn a_stalled_process_is_unread_and_the_others_are_read() {
        const STALLED: i32 = i32::MAX;
        let (pipe, _writer) = std::io::pipe().unwrap();
        let read = move |host| host != STALLED || (&pipe).read_exact(&mut [0]).is_ok();
        let found = search([STALLED - 1, STALLED, STALLED - 2], read);
        assert_eq!(found, [Ok(true), Err(unread(STALLED)), Ok(true)]);
    }

    #[test]
    fn an_unread_process_counts_only_for_the_files_that_it_may_map() {
        let memfd = || rustix::fs::memfd_create("shared", rustix::fs::MemfdFlags::CLOEXEC).unwrap();
        let [mapped, unrelated] = [memfd(), memfd()];
        let script = "import mmap, os; os.ftruncate(2, 1); m = mmap.mmap(2, 1); os.write(1, b'x'); os.read(0, 1)";
        let mut mapper = Command::new("/usr/bin/python3")
            .args(["-c", script])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(mapped.try_clone().unwrap())
            .spawn()
            .unwrap();
        mapper.stdout.take().unwrap().read_exact(&mut [0]).unwrap();
        let all = [unread(1), unread(mapper.id() as i32)];
        let found = [Some(&mapped), Some(&unrelated), None].map(|file| Unread::that_may_map(&all, || file));
        mapper.wait().unwrap();
        match holders::prepare() {
            Ok(()) => assert_eq!(found, [Some(all[1]), None, Some(all[0])]),
            Err(_) => assert_eq!(found, [Some(all[0]); 3]),
        }
    }
}
