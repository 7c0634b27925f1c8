//! Finds what moves along with a tree: its descendants, the orphans of its sessions, and its *partners*.
//!
//! A partner is another tree of this node that is tied to it by its run, a connection, a pipe, a terminal, memory or files. See docs/reference/moving.md.

mod callers;
mod facts;
mod groups;
mod hard;

pub use groups::Group;

use crate::own_files::OwnFiles;
use crate::parts::streams::StreamsPart;
use crate::{Needs, namespace};
use dunlin_nest::Nest;
use dunlin_nest::tasks::{children_of, has_ended, orphans_of, task};
use dunlin_process::descriptors::glimpse::is_unix_socket;
use dunlin_process::files::identify;
use dunlin_process::halts::Halts;
use dunlin_process::surroundings::OpenFiles;
use dunlin_proto::ids::{LAST_OWN_PID, Pid, Slot};
use dunlin_relays::Relays;
use dunlin_runs::catalog::Catalog;
use dunlin_shm::SharedMemory;
use dunlin_storage::volumes::Volumes;
use dunlin_sys::foothold::take_descriptor;
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::sockdiag::{ESTABLISHED, LISTENING, SockDiag, TIME_WAIT};
use dunlin_sys::socket::{in_network, unix};
use dunlin_tasks::Tasks;
use dunlin_tasks::processes::census;
use dunlin_tasks::surrogates::registry::HiddenTasks;
use rustix::fs::fstat;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fs::File;
use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;

/// A process, with its PID on the machine.
type Member = (Pid, i32);
/// The device and the inode of a pipe or socket.
type Object = (u64, u64);

/// Who has which pipes and sockets in a nest.
struct Ties {
    /// The device of all sockets.
    sockets: u64,
    /// The objects of each process, with the numbers of their descriptors.
    objects: BTreeMap<Member, Vec<(Object, i32)>>,
    holders: HashMap<Object, Vec<Member>>,
    /// The other end of each TCP connection over loopback, by inode.
    loopback: HashMap<u64, u64>,
    internet: SockDiag,
    diagnosis: OwnedFd,
}

impl Ties {
    /// The other end of a unix connection. The clients of a logger have none.
    fn unix_peer(&self, inode: u64, (host, number): (i32, i32)) -> Option<u64> {
        let knows_it = |diagnosis: &OwnedFd| unix::relations(diagnosis.as_fd(), inode).is_ok();
        let dir = ProcDir::process(host);
        let of_process = || {
            in_network(File::open(dir.path("ns/net")).ok()?.as_fd(), unix::diagnosis)
                .ok()?
                .ok()
        };
        // A connection with an abstract name may have a network namespace of its own.
        let of_socket = || {
            let halts = Halts::of_running();
            halts.add(host).ok()?;
            let socket = take_descriptor(host, number).ok()?;
            unix::diagnosis_beside(socket.as_fd()).ok()
        };
        let apart = match knows_it(&self.diagnosis) {
            true => None,
            false if !is_unix_socket(&dir.path(&format!("fd/{number}"))) => return None,
            false => of_process().filter(knows_it).or_else(of_socket),
        };
        let peer = |inode| {
            unix::relations(apart.as_ref().unwrap_or(&self.diagnosis).as_fd(), inode)
                .ok()?
                .peer
        };
        peer(inode).filter(|other| peer(*other) == Some(inode))
    }
}

/// Tells which processes of this node belong together.
pub struct Partners {
    here: Slot,
    nest: Nest,
    hidden: Arc<HiddenTasks>,
    catalog: Arc<Catalog>,
    streams: StreamsPart,
    segments: Arc<SharedMemory>,
    relays: Arc<Relays>,
    own_files: Arc<OwnFiles>,
    open_files: Arc<OpenFiles>,
    volumes: Arc<Volumes>,
}

impl Partners {
    pub(super) fn new(tasks: &Tasks, needs: &Needs, open_files: Arc<OpenFiles>) -> Partners {
        Partners {
            here: Slot(tasks.config.slot),
            nest: tasks.nest.clone(),
            hidden: tasks.hidden.clone(),
            catalog: needs.catalog.clone(),
            streams: StreamsPart::new(needs),
            segments: needs.segments.clone(),
            relays: needs.relays.clone(),
            own_files: needs.own_files.clone(),
            open_files,
            volumes: needs.volumes.clone(),
        }
    }

    /// Appends the descendants of these processes, and the orphans of their sessions, parents first.
    pub(crate) fn families(&self, mut process_set: Vec<Member>) -> Vec<Member> {
        let (mut known, mut next) = (BTreeSet::from_iter(process_set.iter().copied()), 0);
        while let Some(&(_, host)) = process_set.get(next) {
            let all = children_of(host)
                .into_iter()
                .chain(orphans_of(host, self.nest.init_pid()));
            // A zombie stays behind. Its parent gets the status at the destination, too.
            process_set.extend(all.filter(|it| known.insert(*it) && self.is_program(it.0) && !has_ended(it.1)));
            next += 1;
        }
        process_set
    }

    /// A program that others may call by a unix socket or over loopback, also those that have not done so yet.
    pub fn local_server(&self) -> io::Result<Option<Pid>> {
        const TCP: u8 = 6;
        let mut ties = self.ties()?;
        let all = ties.internet.list_both(TCP, &[LISTENING, ESTABLISHED, TIME_WAIT])?;
        let local = all.iter().filter(|it| it.local.ip().to_canonical().is_loopback());
        let ports = BTreeSet::from_iter(local.flat_map(|it| [it.local.port(), it.remote.port()]));
        let listeners = all
            .iter()
            .filter(|it| it.state == LISTENING && ports.contains(&it.local.port()));
        let listeners = BTreeSet::from_iter(listeners.map(|it| u64::from(it.inode)));
        let listens = |inode| {
            listeners.contains(&inode)
                || unix::relations(ties.diagnosis.as_fd(), inode).is_ok_and(|it| it.is_listening())
        };
        let found = ties
            .holders
            .iter()
            .find(|((device, inode), _)| *device == ties.sockets && listens(*inode));
        Ok(found.map(|(_, holders)| holders[0].0))
    }

    fn is_program(&self, pid: Pid) -> bool {
        pid.0 > LAST_OWN_PID && self.hidden.kind(pid).is_none()
    }

    fn find(&self, pid: Pid) -> Option<Member> {
        self.is_program(pid).then_some((pid, self.nest.host_pid(pid).ok()??))
    }

    /// A new child of init has the pipes of all runs until its execve(2). That call places the environment last.
    fn has_started(&self, host: i32) -> bool {
        let program = |host| identify(ProcDir::process(host).path("exe"));
        program(host) != program(self.nest.init_pid())
            && ProcDir::process(host).stat().is_ok_and(|it| it.layout.env_end != 0)
    }

    /// The processes that have neither a parent nor a run of their own.
    fn daemons_outside(&self, process_set: &[Member]) -> Vec<Member> {
        let mut all = children_of(self.nest.init_pid());
        all.retain(|it| self.is_program(it.0) && !self.catalog.is_bound(it.0) && !process_set.contains(it));
        all.retain(|it| self.has_started(it.1));
        all
    }

    fn founder_of(&self, host: i32) -> Option<Pid> {
        self.nest.founder_of(task(host)?.session).ok()?
    }

    /// The first process here whose family includes this one.
    fn head_of(&self, process: Member) -> Member {
        let mut seen = BTreeSet::from([process.0]);
        let above = |(_, host): &Member| {
            let task = task(*host)?;
            let next = if task.parent == Pid(1) {
                task.session
            } else {
                task.parent
            };
            let found = self.find(next)?;
            (seen.insert(next) && !has_ended(found.1)).then_some(found)
        };
        std::iter::successors(Some(process), above).last().unwrap_or(process)
    }

    fn ties(&self) -> io::Result<Ties> {
        let open = || io::Result::Ok((SockDiag::open()?, unix::diagnosis()?));
        let (mut internet, diagnosis) = in_network(namespace(&self.nest, "net")?.as_fd(), open)??;
        let (pipes, sockets) = (fstat(io::pipe()?.0)?.st_dev, fstat(&diagnosis)?.st_dev);
        let (mut objects, mut holders) = (BTreeMap::new(), HashMap::<_, Vec<_>>::new());
        let programs = Vec::from_iter(census::all(&self.nest).into_iter().filter(|it| self.is_program(it.1)));
        self.open_files.each(&programs, &[], |host, pid, files| {
            let own = Vec::from_iter(
                files
                    .iter()
                    .copied()
                    .filter(|((device, _), _)| [pipes, sockets].contains(device)),
            );
            own.iter()
                .for_each(|(object, _)| holders.entry(*object).or_default().push((pid, host)));
            objects.insert((pid, host), own);
        });
        let loopback = loopback_pairs(&mut internet)?;
        Ok(Ties {
            sockets,
            objects,
            holders,
            loopback,
            internet,
            diagnosis,
        })
    }
}

/// A shared pipe or socket shows that a daemon stems from the run, but not from which part of it.
fn tied_to_user(ties: &Ties, members: &[Member], is_run: bool) -> BTreeSet<Member> {
    holders_of(ties, members, |(device, inode), _| {
        let other_end = ties.loopback.get(&inode).filter(|_| device == ties.sockets);
        [is_run.then_some(inode), other_end.copied()]
    })
}

/// The holders of the inodes that `ends` names. It gets each object of the members once, with one of its descriptors.
fn holders_of(
    ties: &Ties,
    members: &[Member],
    ends: impl Fn(Object, (i32, i32)) -> [Option<u64>; 2],
) -> BTreeSet<Member> {
    let mut own = HashMap::new();
    for member in members {
        let objects = ties.objects.get(member).into_iter().flatten();
        own.extend(objects.map(|(object, number)| (*object, (member.1, *number))));
    }
    let named = own
        .into_iter()
        .flat_map(|(object, at)| ends(object, at).map(|inode| Some((object.0, inode?))));
    named
        .filter_map(|object| ties.holders.get(&object?))
        .flatten()
        .copied()
        .collect()
}

fn loopback_pairs(sockets: &mut SockDiag) -> io::Result<HashMap<u64, u64>> {
    let plain = |address: SocketAddr| (address.ip().to_canonical(), address.port());
    let all = sockets
        .connections()?
        .into_iter()
        .filter(|it| plain(it.local).0.is_loopback());
    let by_ends: HashMap<_, u64> = all
        .map(|it| ((plain(it.local), plain(it.remote)), it.inode.into()))
        .collect();
    let pairs = by_ends
        .iter()
        .filter_map(|((local, remote), inode)| Some((*inode, *by_ends.get(&(*remote, *local))?)));
    Ok(pairs.collect())
}
