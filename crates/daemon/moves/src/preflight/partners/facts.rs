//! Reads what [`dunlin_cluster::groups`] asks about the processes of this node. Each search of the node is made once at most.

use super::{Member, Partners, Ties, callers, hard, holders_of, tied_to_user};
use dunlin_cluster::groups::{Facts, Tie};
use dunlin_nest::tasks::{has_ended, task};
use dunlin_proto::ids::{LAST_OWN_PID, Pid};
use dunlin_sys::holders::descriptors;
use dunlin_sys::inspect;
use dunlin_sys::procfs::ProcDir;
use dunlin_tasks::processes::census;
use rustix::fs::{FileType, Mode, OFlags, open};
use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::io;
use std::os::fd::AsFd;
use std::path::PathBuf;

pub(super) struct NodeFacts<'a> {
    partners: &'a Partners,
    /// Whether the tree of a run's first process is asked for.
    pub(super) is_whole_run: bool,
    /// What the first hard tie is about.
    pub(super) shared: Option<&'static str>,
    runs: OnceCell<BTreeMap<Member, Pid>>,
    ties: OnceCell<Ties>,
    /// Pairs of runs of which one has called the other.
    calls: OnceCell<BTreeSet<[Pid; 2]>>,
}

impl<'a> NodeFacts<'a> {
    pub(super) fn new(partners: &'a Partners) -> NodeFacts<'a> {
        NodeFacts {
            partners,
            is_whole_run: false,
            shared: None,
            runs: OnceCell::new(),
            ties: OnceCell::new(),
            calls: OnceCell::new(),
        }
    }

    /// The first process of the run from which each program stems.
    pub(super) fn runs(&self) -> &BTreeMap<Member, Pid> {
        self.runs.get_or_init(|| {
            let all = census::all(&self.partners.nest);
            let (pids, mut of_sessions) = (HashMap::<i32, Pid>::from_iter(all.iter().copied()), HashMap::new());
            let mut run_of = |host, pid| {
                let session = inspect::session(host).ok()?;
                let find = || Some(self.run_of(pids.get(&session).copied().or_else(|| Some(task(host)?.session))?));
                let run = *of_sessions.entry(session).or_insert_with(find);
                Some(run.filter(|it| it.0 > LAST_OWN_PID).unwrap_or(pid))
            };
            let programs = all.iter().filter(|it| self.partners.is_program(it.1));
            programs
                .filter_map(|&(host, pid)| Some(((pid, host), run_of(host, pid)?)))
                .collect()
        })
    }

    /// Most sessions are those of runs, which saves the question to init.
    fn run_of(&self, session: Pid) -> Pid {
        let is_run = self.partners.catalog.is_bound(session);
        let founder = (!is_run).then(|| self.partners.nest.founder_of(session).ok()?);
        founder.flatten().unwrap_or(session)
    }

    /// The runs of some processes, each with the PID on the machine of one of them.
    fn runs_of(&self, members: &[Member]) -> BTreeMap<Pid, i32> {
        members
            .iter()
            .rev()
            .filter_map(|it| Some((*self.runs().get(it)?, it.1)))
            .collect()
    }

    fn ties(&self) -> io::Result<&Ties> {
        once(&self.ties, || self.partners.ties())
    }

    fn daemons(&self, members: &[Member]) -> io::Result<BTreeSet<Member>> {
        let partners = self.partners;
        let daemons = partners.daemons_outside(members);
        if daemons.is_empty() {
            return Ok(BTreeSet::new());
        }
        let mut tied = tied_to_user(self.ties()?, members, self.is_whole_run);
        tied.extend(
            daemons
                .iter()
                .filter(|it| partners.founder_of(it.1) == Some(members[0].0)),
        );
        tied.retain(|it| !members.contains(it) && daemons.contains(&partners.head_of(*it)));
        Ok(tied)
    }

    fn linked(&self, members: &[Member]) -> io::Result<BTreeSet<Member>> {
        let partners = self.partners;
        let by_memory = partners
            .segments
            .candidates(members, false)
            .into_iter()
            .flat_map(|it| it.staying);
        let by_files = self
            .runs_of(members)
            .into_values()
            .flat_map(|host| partners.own_files.tied_to(host));
        let mut linked = BTreeSet::from_iter(by_memory.chain(by_files).filter_map(|pid| partners.find(pid)));
        // Each node can have the streams of a run.
        let is_stream = |host, number| {
            // With O_PATH, the pipe gets no further reader or writer.
            let link = ProcDir::process(host).path(&format!("fd/{number}"));
            let pipe = open(link, OFlags::PATH | OFlags::CLOEXEC, Mode::empty());
            pipe.is_ok_and(|pipe| partners.streams.identify(pipe.as_fd()).is_some())
        };
        let mut all = members.iter().flat_map(|it| descriptors(it.1));
        if !all.any(|it| it.kind == FileType::Socket || it.kind == FileType::Fifo && !is_stream(it.process, it.number))
        {
            return Ok(linked);
        }
        let ties = self.ties()?;
        linked.extend(holders_of(ties, members, |(device, inode), (host, number)| {
            if device != ties.sockets {
                return [(!is_stream(host, number)).then_some(inode), None];
            }
            let peer = ties.loopback.get(&inode).copied();
            [Some(inode), peer.or_else(|| ties.unix_peer(inode, (host, number)))]
        }));
        Ok(linked)
    }

    fn loosely_tied(&self, members: &[Member]) -> io::Result<BTreeSet<Member>> {
        let calls = once(&self.calls, || {
            let mut pairs = BTreeSet::new();
            for (session, listener) in callers::recent(self.partners)? {
                let (ties, caller) = (self.ties()?, self.run_of(session));
                let servers = ties
                    .holders
                    .get(&(ties.sockets, listener))
                    .map_or(&[][..], Vec::as_slice);
                pairs.extend(self.runs_of(servers).into_keys().map(|server| [caller, server]));
            }
            Ok(pairs)
        })?;
        let own = self.runs_of(members);
        let called = calls.iter().filter(|pair| pair.iter().any(|run| own.contains_key(run)));
        let runs = BTreeSet::from_iter(called.flatten().chain(own.keys()));
        Ok(self
            .runs()
            .iter()
            .filter(|it| runs.contains(it.1))
            .map(|it| *it.0)
            .collect())
    }
}

impl Facts for NodeFacts<'_> {
    type Process = Member;
    type Mounts = PathBuf;
    type Error = io::Error;

    fn tied(&mut self, members: &[Member], tie: Tie) -> io::Result<BTreeSet<Member>> {
        let mut tied = match tie {
            Tie::Hard => {
                let found = hard::ties(self.partners, members);
                self.shared = self.shared.or(found.values().next().copied());
                found.into_keys().collect()
            }
            Tie::Volume => {
                let (runs, mut users) = self.partners.volumes.tied_to(members);
                if !runs.is_empty() {
                    users.extend(
                        self.runs()
                            .iter()
                            .filter(|(_, run)| runs.contains(run))
                            .map(|(member, _)| *member),
                    );
                }
                let has_other = users.iter().any(|user| !members.contains(user));
                self.shared = self.shared.or(has_other.then_some("a volume"));
                users
            }
            Tie::Daemon => self.daemons(members)?,
            Tie::Link => self.linked(members)?,
            Tie::Loose => self.loosely_tied(members)?,
        };
        tied.retain(|it| !members.contains(it) && !has_ended(it.1));
        Ok(tied)
    }

    fn family(&self, process: Member) -> Vec<Member> {
        self.partners.families(vec![process])
    }

    fn head(&self, process: Member) -> Member {
        self.partners.head_of(process)
    }

    fn mounts(&self, members: &[Member]) -> BTreeSet<PathBuf> {
        let link = |(_, host): &Member| ProcDir::process(*host).link("ns/mnt").ok();
        members.iter().filter_map(link).collect()
    }
}

fn once<T>(cell: &OnceCell<T>, read: impl FnOnce() -> io::Result<T>) -> io::Result<&T> {
    cell.get().map_or_else(|| read().map(|it| cell.get_or_init(|| it)), Ok)
}
