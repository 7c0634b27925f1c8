//! Parses `status`: credentials, signals, and the PIDs in each PID namespace.

use super::{ParseError, kib, parse_error};
use crate::rights::Rights;

/// The fields of `status` that dunlin needs.
#[derive(Debug, Clone, Default)]
pub struct Status {
    /// The command name.
    pub name: String,
    /// The umask, see umask(2).
    pub umask: u32,
    /// The state: R, S, D, T, t, Z, X or I.
    pub state: char,
    /// The PID of the process, in the reader's PID namespace.
    pub tgid: i32,
    /// The parent's PID, in the reader's PID namespace.
    pub ppid: i32,
    /// The tracer's PID; 0 if nobody traces the thread.
    pub tracer: i32,
    /// The real, effective, saved and file-system user IDs.
    pub uids: [u32; 4],
    /// The real, effective, saved and file-system group IDs.
    pub gids: [u32; 4],
    /// The supplementary group IDs.
    pub groups: Vec<u32>,
    /// The PID in each PID namespace, from the reader's to the process's own.
    pub ns_pids: Vec<i32>,
    /// The process group's number in each of these namespaces.
    pub ns_pgids: Vec<i32>,
    /// The session's number in each of these namespaces.
    pub ns_sids: Vec<i32>,
    /// The number of threads.
    pub threads: u32,
    /// The capability sets: inheritable, permitted, effective, bounding, ambient.
    pub capabilities: [u64; 5],
    /// Whether no_new_privs is set, see prctl(2).
    pub no_new_privs: bool,
    /// The ignored signals. Signal N is bit N − 1, here and in the other masks.
    pub ignored: u64,
    /// The signals that have a handler.
    pub caught: u64,
    /// The signals that the thread blocks.
    pub blocked: u64,
    /// The signals that are pending for the thread alone.
    pub pending: u64,
    /// The signals that are pending for the whole process.
    pub process_pending: u64,
    /// The number of seccomp filters. `None` before Linux 5.9, which does not tell it.
    pub seccomp_filters: Option<u32>,
    /// Whether the process may use transparent huge pages.
    pub thp_enabled: bool,
    /// The size of the locked memory in KiB.
    pub locked_kib: u64,
    /// The size of the resident memory in KiB; 0 for a zombie.
    pub resident_kib: u64,
    /// The part of that which is private and belongs to no file.
    pub anonymous_kib: u64,
    /// How often the thread has gone to sleep, and how often it was preempted.
    pub switches: [u64; 2],
    /// The CPU features that the thread has switched on, such as `shstk` (user shadow stack).
    pub thread_features: String,
}

/// Which user and group of a task count. See credentials(7).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ids {
    /// Those for System V objects.
    Effective = 1,
    /// Those for files.
    FileSystem = 3,
}

impl Status {
    /// The IDs in the nest of the thread, its process group and its session. The reader must be outside the nest.
    pub fn nest_ids(&self) -> [i32; 3] {
        [&self.ns_pids, &self.ns_pgids, &self.ns_sids].map(|all| all.get(1).or(all.first()).copied().unwrap_or(0))
    }

    /// The first of [`Status::nest_ids`].
    pub fn nest_pid(&self) -> i32 {
        self.nest_ids()[0]
    }

    /// The ID by which the thread knows itself.
    pub fn own_pid(&self) -> i32 {
        self.ns_pids.last().copied().unwrap_or(0)
    }

    /// Like [`Status::nest_ids`], in a PID namespace within the nest. A leader outside that is 0.
    pub fn inner_ids(&self) -> Option<[i32; 3]> {
        Some([*self.ns_pids.get(2)?, *self.ns_pgids.get(2)?, *self.ns_sids.get(2)?])
    }

    /// Whether it is PID 1 of such a namespace.
    pub fn is_inner_init(&self) -> bool {
        self.ns_pids.get(2) == Some(&1)
    }

    /// The rights of the task. Its capabilities count only if it is in the user namespace of the object.
    pub fn rights(&self, ids: Ids, is_in_namespace: bool) -> Rights {
        Rights {
            user: self.uids[ids as usize],
            group: self.gids[ids as usize],
            groups: self.groups.clone(),
            capabilities: if is_in_namespace { self.capabilities[2] } else { 0 },
        }
    }

    /// Parses a whole `status` file.
    pub fn parse(text: &str) -> Result<Status, ParseError> {
        let mut status = Status {
            thp_enabled: true,
            ..Status::default()
        };
        for line in text.lines() {
            if let Some((key, value)) = line.split_once(':') {
                status
                    .field(key, value.trim())
                    .ok_or_else(|| parse_error("status", line))?;
            }
        }
        Ok(status)
    }

    fn field(&mut self, key: &str, value: &str) -> Option<()> {
        match key {
            "Name" => self.name = value.to_owned(),
            "Umask" => self.umask = u32::from_str_radix(value, 8).ok()?,
            "State" => self.state = value.chars().next()?,
            "Tgid" => self.tgid = value.parse().ok()?,
            "PPid" => self.ppid = value.parse().ok()?,
            "TracerPid" => self.tracer = value.parse().ok()?,
            "Uid" => self.uids = list(value)?.try_into().ok()?,
            "Gid" => self.gids = list(value)?.try_into().ok()?,
            "Groups" => self.groups = list(value)?,
            "NSpid" => self.ns_pids = list(value)?,
            "NSpgid" => self.ns_pgids = list(value)?,
            "NSsid" => self.ns_sids = list(value)?,
            "Threads" => self.threads = value.parse().ok()?,
            "CapInh" => self.capabilities[0] = hex(value)?,
            "CapPrm" => self.capabilities[1] = hex(value)?,
            "CapEff" => self.capabilities[2] = hex(value)?,
            "CapBnd" => self.capabilities[3] = hex(value)?,
            "CapAmb" => self.capabilities[4] = hex(value)?,
            "NoNewPrivs" => self.no_new_privs = value == "1",
            "SigIgn" => self.ignored = hex(value)?,
            "SigCgt" => self.caught = hex(value)?,
            "SigBlk" => self.blocked = hex(value)?,
            "SigPnd" => self.pending = hex(value)?,
            "ShdPnd" => self.process_pending = hex(value)?,
            "Seccomp_filters" => self.seccomp_filters = Some(value.parse().ok()?),
            "THP_enabled" => self.thp_enabled = value == "1",
            "VmLck" => self.locked_kib = kib(value)?,
            "RssAnon" => self.anonymous_kib = kib(value)?,
            "VmRSS" => self.resident_kib = kib(value)?,
            "voluntary_ctxt_switches" => self.switches[0] = value.parse().ok()?,
            "nonvoluntary_ctxt_switches" => self.switches[1] = value.parse().ok()?,
            "x86_Thread_features" => self.thread_features = value.to_owned(),
            _ => {}
        }
        Some(())
    }
}

fn list<T: std::str::FromStr>(value: &str) -> Option<Vec<T>> {
    value.split_ascii_whitespace().map(|n| n.parse().ok()).collect()
}

fn hex(value: &str) -> Option<u64> {
    u64::from_str_radix(value, 16).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fields_are_parsed() {
        let text = "Name:\ta\nUmask:\t0022\nState:\tS (sleeping)\nTgid:\t7\nPPid:\t1\nUid:\t1\t2\t3\t4\nGroups:\t5 6 \n\
                    NSpid:\t900\t129\nCapPrm:\t000001ffffffffff\nNoNewPrivs:\t1\nSigIgn:\t0000000000001000\nVmRSS:\t  12 kB\n";
        let status = Status::parse(text).unwrap();
        assert_eq!((status.umask, status.state, status.uids), (0o22, 'S', [1, 2, 3, 4]));
        assert_eq!((status.groups, status.ns_pids), (vec![5, 6], vec![900, 129]));
        assert_eq!((&*status.name, status.resident_kib), ("a", 12));
        assert!(status.no_new_privs && status.ignored == 0x1000);
        assert!(Status::parse("Uid:\tx\n").unwrap_err().to_string().contains("Uid"));
    }

    #[test]
    fn own_status_parses() {
        let status = Status::parse(&std::fs::read_to_string("/proc/self/status").unwrap()).unwrap();
        assert_eq!(status.tgid, std::process::id() as i32);
    }
}
