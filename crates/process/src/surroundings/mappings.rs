//! Reads the mappings of many processes. Each user can hold the lock that this needs for its own. See docs/design/stalls.md.

use super::nest_pid;
use crate::obstacle::{obstacle, passing};
use dunlin_proto::control::Obstacle;
use dunlin_proto::ids::Pid;
use dunlin_sys::stall::{Subject, Task};
use std::time::Duration;

const SEARCH: Task = Task::per_call("mappings", Duration::from_secs(1));

/// A process whose mappings are not known. It may have any memory mapped.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("process {0} may use the same memory, and its mappings cannot be read now")]
pub struct Unread(pub Pid);

impl Unread {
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
    all.map(|(found, host)| found.map_err(|_| Unread(nest_pid(host))))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Read;

    #[test]
    fn a_stalled_process_is_unread_and_the_others_are_read() {
        const STALLED: i32 = i32::MAX;
        let (pipe, _writer) = std::io::pipe().unwrap();
        let read = move |host| host != STALLED || (&pipe).read_exact(&mut [0]).is_ok();
        let found = search([STALLED - 1, STALLED, STALLED - 2], read);
        assert_eq!(found, [Ok(true), Err(Unread(Pid(0))), Ok(true)]);
    }
}
