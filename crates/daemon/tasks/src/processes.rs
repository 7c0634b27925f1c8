//! Reads the processes of this node from the nest's `/proc`, for `dunlin ps` and for permission checks.
//!
//! `dunlin ps` shows no surrogates, keepers or blanks. It also does not read `/proc/PID/cmdline` of a process that has
//! pages on other nodes, because that read could wait for a page.

pub mod capacity;
pub mod census;
pub mod exits;
pub mod fence;
pub mod forecast;
pub mod lasting;
pub mod load;
pub mod newcomers;
pub mod quotas;
mod replaced_code;

use crate::surrogates::registry::{HiddenTasks, Residents};
use dunlin_nest::Nest;
use dunlin_nest::tasks::descendants_of;
use dunlin_peers::Peers;
use dunlin_peers::events::Program;
use dunlin_proto::control::ProcessRow;
use dunlin_proto::control::SegmentRow;
use dunlin_proto::ids::{LAST_OWN_PID, Modulus, MoveId, Pid};
use dunlin_proto::peer::Caller;
use dunlin_sys::mutex::lock;
use dunlin_sys::namespace;
use dunlin_sys::procfs::machine::TICK_NS;
use dunlin_sys::procfs::socket_inode;
use dunlin_sys::procfs::stat::Stat;
use dunlin_sys::procfs::status::Status;
use dunlin_sys::stall::{Subject, Task};
use load::Meter;
use rustix::fs::{AtFlags, Dir, Mode, OFlags};
use rustix::io::Errno;
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::fs::File;
use std::io::{self, Read};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStringExt;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::Mutex;
use std::time::Duration;

/// The limit for reading a file of `/proc`.
const MAX_FILE_BYTES: u64 = 64 << 10;
/// The limit for the command line that is shown.
const MAX_COMMAND_BYTES: usize = 4096;
/// A program can hold the lock of its memory while it waits for a page.
const READ_COMMAND: Task = Task::per_call("command lines", Duration::from_millis(500));

/// The state letter of a frozen process, see [`ProcessRow::state`].
pub const FROZEN: char = 'F';

/// A kind of namespace in which a program may be apart from the nest. See namespaces(7).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NamespaceKind {
    /// Gives PIDs their meaning.
    Pid,
    /// Gives addresses and ports their meaning.
    Network,
    /// Gives System V keys and ids their meaning.
    Ipc,
    /// Limits what capabilities apply to.
    User,
}

/// The age of a process, and the resources that it uses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Life {
    /// Its parent.
    pub parent: Pid,
    /// The CPU time that it has used on this node.
    pub used: Duration,
    /// The time since it began on this node.
    pub age: Duration,
    /// Its memory that is here.
    pub memory_bytes: u64,
}

/// The programs of this node that have lost ports to other nodes: each port, and the node that has it now.
pub type LostPorts = Mutex<BTreeMap<Pid, BTreeMap<String, String>>>;
/// The shared memory that processes here have in common with those of other nodes, see [`ProcessRow::segments`].
pub type SegmentsOf = Mutex<BTreeMap<Pid, Vec<SegmentRow>>>;
/// The processes that a move on this node is dealing with.
pub type Busy = Mutex<BTreeMap<Pid, MoveId>>;

/// Whose process this is, and what it runs, as far as this node has it or a surrogate of it.
pub fn program(nest: &Nest, pid: Pid) -> Program {
    let proc = NestProc::open(nest.root());
    let known = proc.and_then(|proc| proc.program(pid)).ok().flatten();
    known.unwrap_or(Program {
        pid,
        uid: 0,
        name: String::new(),
    })
}

/// All processes of the nest: their PIDs on the machine and in the nest.
pub fn neighbours(nest: &Nest) -> Vec<(i32, Pid)> {
    let all = descendants_of(nest.init_pid()).into_iter();
    all.map(|(pid, host)| (host, pid)).collect()
}

/// The `/proc` of the nest. It shows processes under the PIDs that they have in the nest.
#[derive(Debug)]
pub struct NestProc(OwnedFd);

impl NestProc {
    /// Opens `proc` below the root directory of the nest.
    pub fn open(root: impl AsFd) -> io::Result<NestProc> {
        let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
        Ok(NestProc(rustix::fs::openat(root, "proc", flags, Mode::empty())?))
    }

    /// All processes, in no order. One that ends meanwhile may be missing.
    pub fn pids(&self) -> io::Result<Vec<Pid>> {
        let mut pids = Vec::new();
        for entry in Dir::read_from(&self.0)? {
            let entry = entry?;
            let name = entry.file_name().to_str().ok();
            pids.extend(name.and_then(|n| n.parse().ok()).map(Pid));
        }
        Ok(pids)
    }

    /// The numbers in a directory of a process. None if it has ended.
    fn numbers(&self, pid: Pid, directory: &str) -> io::Result<Vec<i32>> {
        let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let dir = match rustix::fs::openat(&self.0, format!("{pid}/{directory}"), flags, Mode::empty()) {
            Ok(dir) => Dir::new(dir)?,
            Err(Errno::NOENT | Errno::SRCH) => return Ok(Vec::new()),
            Err(e) => return Err(e.into()),
        };
        let names = dir.filter_map(|entry| entry.ok()?.file_name().to_str().ok()?.parse().ok());
        Ok(names.collect())
    }

    /// The threads of a process. None if it has ended.
    fn threads(&self, pid: Pid) -> io::Result<Vec<Pid>> {
        Ok(self.numbers(pid, "task")?.into_iter().map(Pid).collect())
    }

    /// The inodes of a process's sockets. None if it has ended.
    pub fn sockets(&self, pid: Pid) -> io::Result<BTreeSet<u32>> {
        let link = |fd: i32| rustix::fs::readlinkat(&self.0, format!("{pid}/fd/{fd}"), Vec::new()).ok();
        let links = self.numbers(pid, "fd")?.into_iter().filter_map(link);
        Ok(links.filter_map(|link| socket_inode(link.as_bytes())).collect())
    }

    /// The link of a process's mount namespace. `None` if it has ended.
    pub fn mount_namespace(&self, pid: Pid) -> Option<PathBuf> {
        let link = rustix::fs::readlinkat(&self.0, format!("{pid}/ns/mnt"), Vec::new()).ok()?;
        Some(OsString::from_vec(link.into_bytes()).into())
    }

    /// The real and the saved user ID of a process. `None` if there is no such process.
    pub fn users(&self, pid: Pid) -> io::Result<Option<(u32, u32)>> {
        Ok(self.status(pid)?.map(|s| (s.uids[0], s.uids[2])))
    }

    /// `false` if there is surely no such process.
    pub fn may_have(&self, pid: Pid) -> bool {
        !matches!(
            rustix::fs::statat(&self.0, pid.to_string(), rustix::fs::AtFlags::empty()),
            Err(Errno::NOENT | Errno::SRCH)
        )
    }

    /// The user and the name of a process. `None` if there is no such process.
    pub fn program(&self, pid: Pid) -> io::Result<Option<Program>> {
        Ok(self.status(pid)?.map(|status| Program {
            pid,
            uid: status.uids[0],
            name: status.name,
        }))
    }

    /// The identity of one of a thread's namespaces.
    pub fn namespace(&self, tid: Pid, kind: NamespaceKind) -> io::Result<namespace::Identity> {
        let file = match kind {
            NamespaceKind::Pid => "pid",
            NamespaceKind::Network => "net",
            NamespaceKind::Ipc => "ipc",
            NamespaceKind::User => "user",
        };
        let stat = rustix::fs::statat(&self.0, format!("{tid}/ns/{file}"), AtFlags::empty())?;
        Ok(stat.into())
    }

    /// The identity of one of the nest's own namespaces, which are those of its PID 1.
    pub fn nests(&self, kind: NamespaceKind) -> io::Result<namespace::Identity> {
        self.namespace(Pid(1), kind)
    }

    /// Fills `into` from a thread's memory. This waits for pages that are on other nodes.
    pub fn memory(&self, tid: Pid, address: u64, into: &mut [u8]) -> io::Result<()> {
        let path = format!("{tid}/mem");
        let fd = rustix::fs::openat(&self.0, path, OFlags::RDONLY | OFlags::CLOEXEC, Mode::empty())?;
        File::from(fd).read_exact_at(into, address)
    }

    /// The state letter of a thread, and the clock ticks for which it has run. `None` if there is no such thread.
    pub fn activity(&self, tid: Pid) -> io::Result<Option<(char, u64)>> {
        let stat = self
            .read(tid, &format!("task/{tid}/stat"))?
            .and_then(|text| Stat::parse(&text).ok());
        Ok(stat.map(|stat| (stat.state, stat.cpu_ticks)))
    }

    /// The wait status of a zombie. `None` if the process is no zombie.
    pub fn zombie_status(&self, pid: Pid) -> io::Result<Option<i32>> {
        let stat = self.stat(pid)?;
        Ok(stat.filter(|s| s.state == 'Z').map(|s| s.exit_code))
    }

    /// The device number of a process's controlling terminal, and the terminal's foreground process group.
    pub fn terminal(&self, pid: Pid) -> io::Result<Option<(u64, i32)>> {
        let stat = self.stat(pid)?;
        Ok(stat.filter(|s| s.terminal() != 0).map(|s| (s.terminal(), s.tpgid)))
    }

    /// The session leader of the terminal with this device number, and the members of its foreground process group.
    pub fn in_front(&self, terminal: u64) -> io::Result<Vec<Pid>> {
        let mut found = Vec::new();
        for pid in self.pids()? {
            let stat = self.stat(pid)?;
            let is_in_front = |s: &Stat| s.session == pid.0 || s.pgrp == s.tpgid;
            if stat.is_some_and(|s| s.terminal() == terminal && s.state != 'Z' && is_in_front(&s)) {
                found.push(pid);
            }
        }
        Ok(found)
    }

    /// The foreground process group of the terminal with this device number. `None` if no session has the terminal.
    pub fn foreground_group(&self, terminal: u64) -> io::Result<Option<i32>> {
        for pid in self.pids()? {
            let stat = self.stat(pid)?;
            if let Some(stat) = stat.filter(|s| s.terminal() == terminal && s.tpgid > 0) {
                return Ok(Some(stat.tpgid));
            }
        }
        Ok(None)
    }

    /// The age and the use of resources of a process. `None` if there is no such process.
    pub fn life(&self, pid: Pid) -> io::Result<Option<Life>> {
        let (Some(status), Some(stat)) = (self.status(pid)?, self.stat(pid)?) else {
            return Ok(None);
        };
        let time = |ticks: u64| Duration::from_nanos(ticks.saturating_mul(TICK_NS));
        let now = rustix::time::clock_gettime(rustix::time::ClockId::Boottime);
        let now = Duration::new(now.tv_sec as u64, now.tv_nsec as u32);
        Ok(Some(Life {
            parent: Pid(status.ppid),
            used: time(stat.cpu_ticks),
            age: now.saturating_sub(time(stat.start_time)),
            memory_bytes: status.resident_kib * 1024,
        }))
    }

    /// The `status` of a thread. `None` if there is no such thread.
    pub fn status(&self, pid: Pid) -> io::Result<Option<Status>> {
        let bytes = self.read(pid, "status")?.unwrap_or_default();
        let text = String::from_utf8_lossy(&bytes);
        // With very many groups, the text is cut off before the capabilities.
        Ok(Status::parse(&text).ok().filter(|_| text.contains("\nCapEff:")))
    }

    fn stat(&self, pid: Pid) -> io::Result<Option<Stat>> {
        Ok(self.read(pid, "stat")?.and_then(|text| Stat::parse(&text).ok()))
    }

    fn command(&self, pid: Pid) -> io::Result<Option<String>> {
        let Some(bytes) = self.read(pid, "cmdline")? else {
            return Ok(None);
        };
        let end = bytes.len().min(MAX_COMMAND_BYTES);
        let words: Vec<_> = bytes[..end].split(|b| *b == 0).map(String::from_utf8_lossy).collect();
        Ok(Some(words.join(" ").trim_end().to_owned()).filter(|c| !c.is_empty()))
    }

    /// Reads a file of a process. `None` if there is no such process (any more).
    fn read(&self, pid: Pid, file: &str) -> io::Result<Option<Vec<u8>>> {
        let gone = |e: &io::Error| {
            let e = e.raw_os_error().map(Errno::from_raw_os_error);
            matches!(e, Some(Errno::NOENT | Errno::SRCH))
        };
        let path = format!("{pid}/{file}");
        let opened = rustix::fs::openat(&self.0, path, OFlags::RDONLY | OFlags::CLOEXEC, Mode::empty());
        let mut bytes = Vec::new();
        let read = opened
            .map_err(io::Error::from)
            .and_then(|fd| File::from(fd).take(MAX_FILE_BYTES).read_to_end(&mut bytes));
        match read {
            Ok(_) => Ok(Some(bytes)),
            Err(e) if gone(&e) => Ok(None),
            Err(e) => Err(e),
        }
    }
}

/// The processes of this node that are ordinary programs, in no order.
pub fn programs(proc: &NestProc, hidden: &HiddenTasks) -> io::Result<Vec<Pid>> {
    let mut pids = proc.pids()?;
    pids.retain(|pid| pid.0 > LAST_OWN_PID && hidden.kind(*pid).is_none());
    // A hidden task that has ended since the listing has lost its entry.
    pids.retain(|pid| proc.may_have(*pid));
    Ok(pids)
}

/// The rows of `dunlin ps` for the programs on this node, sorted by PID.
pub fn rows(
    peers: &Peers,
    modulus: Modulus,
    proc: &NestProc,
    hidden: &HiddenTasks,
    residents: &Residents,
    lost_ports: &LostPorts,
    meter: Option<&Meter>,
) -> io::Result<Vec<ProcessRow>> {
    let (users, name) = (user_names(), peers.name(peers.own()));
    // Before its exec, a new program is still a copy of init with init's command line.
    let init = proc.command(Pid(1))?;
    let (mut rows, mut unread) = (Vec::new(), Vec::new());
    let programs = programs(proc, hidden)?;
    let loads = meter.map(|meter| meter.measure(proc, &programs)).transpose()?;
    for pid in programs {
        let Some(status) = proc.status(pid)? else { continue };
        let resident = residents.get(pid);
        let elsewhere = resident.as_ref().map(|r| (r.elsewhere)()).unwrap_or_default();
        let from_parent = resident.is_none() && residents.has_pages_elsewhere(Pid(status.ppid));
        let command = match &resident {
            Some(r) if !elsewhere.is_empty() => r.command.clone(),
            // It was just forked by a process with pages on other nodes, so its own memory may be incomplete too.
            _ if from_parent => format!("[{}]", status.name),
            Some(_) | None => {
                let may_be_init = resident.is_none() && status.ppid == 1;
                unread.push((Subject::OfUser(status.uids[0], pid.0 as u64), (pid, may_be_init)));
                format!("[{}]", status.name)
            }
        };
        rows.push(ProcessRow {
            pid,
            ppid: Pid(status.ppid),
            home: modulus.home(pid).map_or_else(|| name.clone(), |slot| peers.name(slot)),
            node: name.clone(),
            state: if resident.as_ref().is_some_and(|r| r.frozen) {
                FROZEN
            } else {
                status.state
            },
            threads: status.threads,
            name: None,
            cpu: loads.as_ref().and_then(|loads| loads.programs.get(&pid).copied()),
            rss_bytes: status.resident_kib * 1024,
            pages_elsewhere: elsewhere
                .into_iter()
                .map(|(slot, pages)| (peers.name(slot), pages))
                .collect(),
            lost_ports: lock(lost_ports).get(&pid).cloned().unwrap_or_default(),
            segments: Vec::new(),
            lent: None,
            has_replaced_code: false,
            depends_on: BTreeMap::new(),
            limits: Default::default(),
            moves: resident.map_or(0, |r| r.moves),
            user: users
                .get(&status.uids[0])
                .cloned()
                .unwrap_or_else(|| status.uids[0].to_string()),
            uid: Some(status.uids[0]),
            saved_uid: Some(status.uids[2]),
            command,
        });
    }
    rows.sort_by_key(|row| row.pid);
    if meter.is_some() {
        replaced_code::fill_in(proc, &mut rows)?;
    }
    let proc = NestProc(proc.0.try_clone()?);
    let read = move |(pid, may_be_init)| (pid, may_be_init, proc.command(pid));
    for (pid, may_be_init, command) in READ_COMMAND.each(unread, read).into_iter().flatten() {
        if let (Ok(index), Some(command)) = (rows.binary_search_by_key(&pid, |row| row.pid), command?) {
            match may_be_init && init.as_ref() == Some(&command) {
                true => drop(rows.remove(index)),
                false => rows[index].command = command,
            }
        }
    }
    Ok(rows)
}

/// The rows that a caller may see: all for root, and their own for other users.
pub fn seen_by(caller: Caller, mut rows: Vec<ProcessRow>) -> Vec<ProcessRow> {
    if !caller.privileged {
        let name = user_name(caller.uid);
        rows.retain(|row| row.uid.map_or(row.user == name, |uid| uid == caller.uid));
        // A user who has started a set-user-ID program must not learn what it has open.
        for row in rows.iter_mut().filter(|row| row.saved_uid != Some(caller.uid)) {
            row.depends_on.clear();
        }
    }
    rows
}

/// The name of a user, or his number.
pub fn user_name(uid: u32) -> String {
    user_names().remove(&uid).unwrap_or_else(|| uid.to_string())
}

/// The user names from this node's `/etc/passwd`. Without that file, users are shown by number.
fn user_names() -> BTreeMap<u32, String> {
    passwd(&std::fs::read_to_string("/etc/passwd").unwrap_or_default())
}

/// User names by user ID. If an ID has two names, the first one counts.
fn passwd(text: &str) -> BTreeMap<u32, String> {
    let mut names = BTreeMap::new();
    for line in text.lines() {
        let mut fields = line.split(':');
        if let (Some(name), Some(uid)) = (fields.next(), fields.nth(1).and_then(|u| u.parse().ok())) {
            names.entry(uid).or_insert_with(|| name.to_owned());
        }
    }
    names
}

/// The attachments of a System V segment.
#[derive(Debug, Default, Clone, Copy, serde::Serialize, serde::Deserialize)]
pub struct Attached {
    /// Those of programs.
    pub mappings: u64,
    /// Whether a copy of a process that arrives or has left has one.
    pub is_in_move: bool,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::surrogates::registry::{HiddenKind, Resident};
    use dunlin_peers::config::NodeConfig;
    use dunlin_peers::members::{Membership, first_table, member};
    use dunlin_proto::ids::Slot;
    use std::process::{Child, Command};
    use std::sync::Arc;

    struct Killed(Child);
    impl Drop for Killed {
        fn drop(&mut self) {
            self.0.kill().unwrap();
            self.0.wait().unwrap();
        }
    }

    fn lone() -> Peers {
        let config = NodeConfig::parse("cluster='c'\nname='n1'\nslot=1\nlisten='127.0.0.1:1'\nstate_dir='/x'").unwrap();
        let identity = dunlin_transport::Identity::temporary().unwrap();
        let table = first_table(vec![member("n1", Slot(1), config.listen, identity.public())]).unwrap();
        Peers::new(&config, Arc::new(Membership::new(Slot(1), table, None)), &identity, 1)
    }

    #[test]
    fn a_program_is_shown_a_surrogate_is_not_and_the_memory_of_a_resident_is_not_read() {
        let proc = NestProc::open(File::open("/").unwrap()).unwrap();
        let (hidden, residents, meter) = (HiddenTasks::default(), Residents::default(), Meter::default());
        let child = Killed(Command::new("sleep").arg("1234").spawn().unwrap());
        let pid = Pid(child.0.id() as i32);
        let row = || {
            rows(
                &lone(),
                Modulus(64),
                &proc,
                &hidden,
                &residents,
                &LostPorts::default(),
                Some(&meter),
            )
            .unwrap()
            .into_iter()
            .find(|r| r.pid == pid)
        };
        // Until its exec, the child shows the command line of this test.
        while row().unwrap().command != "sleep 1234" {
            std::thread::yield_now();
        }
        let seen = row().unwrap();
        assert_eq!(
            (seen.ppid, seen.threads, seen.moves),
            (Pid(std::process::id() as i32), 1, 0)
        );
        assert_eq!((seen.user.as_str(), seen.node.as_str()), ("root", "n1"));
        assert!(seen.rss_bytes > 0);

        residents.insert(
            pid,
            Resident {
                moves: 3,
                command: "moved".into(),
                incarnation: Default::default(),
                frozen: true,
                reaped: None,
                elsewhere: Arc::new(|| [(Slot(1), 5)].into()),
            },
        );
        let seen = row().unwrap();
        assert_eq!((seen.command.as_str(), seen.state, seen.moves), ("moved", 'F', 3));
        assert_eq!(seen.pages_elsewhere, [("n1".to_owned(), 5)].into());

        let shown_to_user = |saved_uid| {
            let row = ProcessRow {
                uid: Some(7),
                saved_uid: Some(saved_uid),
                depends_on: [("n2".into(), ["pipes".into()].into())].into(),
                ..seen.clone()
            };
            seen_by(Caller::user(7), vec![row])[0].depends_on.len()
        };
        assert_eq!([7, 0].map(shown_to_user), [1, 0]);

        hidden.insert(pid, HiddenKind::Relative);
        assert_eq!(row(), None);
    }

    #[test]
    fn names_of_users() {
        let names = passwd("root:x:0:0:root:/root:/bin/sh\ntoor:x:0:0::/:\nbad\nu:x:1000:1:::\n");
        assert_eq!(names, [(0, "root".to_owned()), (1000, "u".to_owned())].into());
    }
}
