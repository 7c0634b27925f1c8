//! Finds the *groups* of a drain: the processes that leave in one move, or stay together.
//!
//! A group is a run with all that is tied to it. Processes of one run can depend on each other in ways that nothing shows,
//! such as a temporary file that one will write and another will read. So a drain parts them only if no move could hold both.

use super::{Member, Partners, Ties, holders_of};
use dunlin_nest::tasks::{has_ended, task};
use dunlin_process::memory::working_set::{private_bytes, shared_bytes};
use dunlin_proto::ids::{LAST_OWN_PID, Pid};
use dunlin_proto::relocation::MAX_MEMBERS;
use dunlin_sys::foothold::take_descriptor;
use dunlin_sys::holders::descriptors;
use dunlin_sys::inspect;
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::stall::unless_stalled;
use dunlin_tasks::processes::census;
use rustix::fs::FileType;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::io;
use std::os::fd::AsFd;
use std::path::PathBuf;

/// Processes that a drain moves as one.
#[derive(Debug, Clone)]
pub struct Group {
    /// With their PIDs on the machine, parents first. A drain's move of the first one's tree covers them all.
    pub members: Vec<Member>,
    /// Those whose parents are not among them.
    pub heads: Vec<Pid>,
    /// Those that are the first processes of their runs.
    pub runs: Vec<Pid>,
    /// The name of the first one's run.
    pub name: Option<String>,
    /// The first processes of the runs whose callers wait on this node.
    pub in_foreground: Vec<Pid>,
    /// Whether its processes see different mounts. A move takes one file root and one sandbox at most.
    pub has_several_roots: bool,
}

impl Group {
    /// The process that stands for the group.
    pub fn root(&self) -> Pid {
        self.members[0].0
    }

    /// The memory of its processes. Pages that they share since a fork count for each.
    pub fn memory_bytes(&self) -> u64 {
        let processes = Vec::from_iter(self.members.iter().map(|it| ProcDir::process(it.1)));
        let private = private_bytes(&processes);
        private.saturating_add(unless_stalled(self.members[0].1, move || shared_bytes(&processes)).unwrap_or(0))
    }
}

/// What is read only once for all groups of a node.
pub(super) struct Census {
    /// The first process of the run from which each program stems.
    runs: BTreeMap<Member, Pid>,
    /// Reading these takes a call for each descriptor of the node, so that waits for the first process that needs it.
    ties: Option<Ties>,
}

impl Partners {
    /// The groups of all programs on this node.
    pub fn groups(&self) -> io::Result<Vec<Group>> {
        let mut census = self.census();
        let mut all = Vec::from_iter(census.runs.keys().copied());
        all.sort_by_cached_key(|it| self.catalog.bound(it.0).is_none());
        let (mut groups, mut covered) = (Vec::new(), BTreeSet::new());
        for process in all {
            let Some(head) = (!covered.contains(&process)).then(|| self.head_of(process)) else {
                continue;
            };
            if !covered.contains(&head) {
                let members = self.group_of(self.families(vec![head]), &mut census)?;
                covered.extend(members.iter().copied());
                groups.push(self.describe(members));
            }
        }
        Ok(groups)
    }

    fn describe(&self, members: Vec<Member>) -> Group {
        let pids = BTreeSet::from_iter(members.iter().map(|it| it.0));
        let is_head = |(_, host): &&Member| task(*host).is_some_and(|it| !pids.contains(&it.parent));
        let runs = Vec::from_iter(members.iter().filter_map(|it| self.catalog.bound(it.0)));
        let in_foreground = runs.iter().filter(|it| !it.is_detached && it.run.origin == self.here);
        Group {
            heads: members.iter().filter(is_head).map(|it| it.0).collect(),
            runs: runs.iter().map(|it| it.pid).collect(),
            name: self.catalog.bound(members[0].0).and_then(|it| it.labels.name),
            in_foreground: in_foreground.map(|it| it.pid).collect(),
            has_several_roots: mount_namespaces(&members).len() > 1,
            members,
        }
    }

    pub(super) fn census(&self) -> Census {
        let all = census::all(&self.nest);
        let (pids, mut of_sessions) = (HashMap::<i32, Pid>::from_iter(all.iter().copied()), HashMap::new());
        let mut run_of = |host, pid| {
            let session = inspect::session(host).ok()?;
            let find = || {
                // Most sessions are those of runs, which saves the question to init.
                let leader = pids.get(&session).copied();
                leader.filter(|it| self.catalog.bound(*it).is_some()).or_else(|| {
                    let session = task(host)?.session;
                    Some(self.nest.founder_of(session).ok().flatten().unwrap_or(session))
                })
            };
            let run = *of_sessions.entry(session).or_insert_with(find);
            Some(run.filter(|it| it.0 > LAST_OWN_PID).unwrap_or(pid))
        };
        let programs = all.iter().filter(|it| self.is_program(it.1));
        Census {
            runs: BTreeMap::from_iter(programs.filter_map(|&(host, pid)| Some(((pid, host), run_of(host, pid)?)))),
            ties: None,
        }
    }

    /// Appends all that a drain takes along with a tree. A part of a tree takes neither the whole nor its run along.
    pub(super) fn group_of(&self, mut members: Vec<Member>, census: &mut Census) -> io::Result<Vec<Member>> {
        let is_whole = self.head_of(members[0]) == members[0];
        let (mut known, mut mounts) = (BTreeSet::from_iter(members.clone()), mount_namespaces(&members));
        let (mut done, mut runs_done) = (0, BTreeSet::new());
        while done < members.len() {
            let mut runs = BTreeMap::new();
            for member in &members[done..] {
                let run = census.runs.get(member).filter(|run| runs_done.insert(**run));
                runs.extend(run.map(|run| (*run, member.1)));
            }
            let mut tied = self.linked(&members[done..], census)?;
            let sharing_files = runs.values().flat_map(|host| self.own_files.tied_to(*host));
            tied.extend(sharing_files.filter_map(|pid| self.find(pid)));
            let mates = census.runs.iter().filter(|(_, run)| is_whole && runs.contains_key(run));
            done = members.len();
            let mut left_out = BTreeSet::new();
            for process in tied.iter().chain(mates.map(|(process, _)| process)) {
                if known.contains(process) || left_out.contains(process) || has_ended(process.1) {
                    continue;
                }
                let family = self.families(vec![self.head_of(*process)]);
                let theirs = mount_namespaces(&family);
                let fits = (theirs.is_subset(&mounts) || mounts.is_subset(&theirs))
                    && members.len() + family.len() <= MAX_MEMBERS;
                if (fits || tied.contains(process)) && family.iter().all(|it| !known.contains(it)) {
                    mounts.extend(theirs);
                    known.extend(&family);
                    members.extend(family);
                } else if !tied.contains(process) {
                    left_out.extend(family);
                }
            }
        }
        Ok(members)
    }

    /// The processes that share memory, a pipe or a connection with these.
    fn linked(&self, members: &[Member], census: &mut Census) -> io::Result<BTreeSet<Member>> {
        let memories = self.segments.candidates(members, false).into_iter();
        let mut linked = BTreeSet::from_iter(memories.flat_map(|it| it.staying).filter_map(|pid| self.find(pid)));
        // Each node can have the streams of a run.
        let is_stream =
            |host, number| take_descriptor(host, number).is_ok_and(|fd| self.streams.identify(fd.as_fd()).is_some());
        let mut all = members.iter().flat_map(|it| descriptors(it.1));
        if !all.any(|it| it.kind == FileType::Socket || it.kind == FileType::Fifo && !is_stream(it.process, it.number))
        {
            return Ok(linked);
        }
        let ties = match &mut census.ties {
            Some(ties) => ties,
            none => none.insert(self.ties()?),
        };
        linked.extend(holders_of(ties, members, |(device, inode), (host, number)| {
            if device != ties.sockets {
                return [(!is_stream(host, number)).then_some(inode), None];
            }
            let peer = ties.loopback.get(&inode).copied();
            [Some(inode), peer.or_else(|| ties.unix_peer(inode, (host, number)))]
        }));
        Ok(linked)
    }
}

fn mount_namespaces(members: &[Member]) -> BTreeSet<PathBuf> {
    let link = |(_, host): &Member| ProcDir::process(*host).link("ns/mnt").ok();
    members.iter().filter_map(link).collect()
}
