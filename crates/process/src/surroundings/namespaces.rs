//! Checks that the namespaces of the moving processes have no other members, and nothing that a move would lose.

use super::Surroundings;
use crate::confinement::landlock;
use crate::files::proc_fd;
use crate::hint::Hint;
use crate::memory::shared::{self, Memory};
use crate::namespaces::{self, CarriedKind, ForChildren, OwnNamespace, UserNamespace, may_have, objects};
use crate::obstacle::{obstacle, passing};
use crate::tracee::clocks;
use dunlin_proto::control::Obstacle;
use dunlin_proto::ids::Pid;
use dunlin_sys::ipc::saved::ObjectId;
use dunlin_sys::ipc::{ObjectKind, mqueue};
use dunlin_sys::namespace::users::owner_of;
use dunlin_sys::namespace::{in_ipc, in_network};
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::procfs::maps::Mapping;
use dunlin_sys::procfs::status::Status;
use dunlin_sys::socket::unix;
use rustix::fs::StatVfsMountFlags;
use rustix::thread::CapabilitySet;
use std::cell::{OnceCell, RefCell};
use std::collections::{BTreeSet, HashMap};
use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;

/// What was found for one process holds for the other members. The keys are the links of namespaces.
#[derive(Default)]
pub(super) struct Findings {
    members: RefCell<HashMap<PathBuf, Option<Pid>>>,
    carried: RefCell<HashMap<PathBuf, OwnNamespace>>,
    objects: RefCell<HashMap<PathBuf, Vec<ObjectId>>>,
    have_mounts_changed: OnceCell<bool>,
    users: RefCell<HashMap<PathBuf, Vec<UserNamespace>>>,
    has_namespaces: OnceCell<bool>,
    confined: OnceCell<Vec<Pid>>,
    below_init: RefCell<BTreeSet<i32>>,
    /// The ids of the System V memory of stopped processes, by their PIDs on this machine.
    attached: RefCell<HashMap<i32, Vec<i32>>>,
    /// Each with a moving member.
    networks: OnceCell<HashMap<PathBuf, i32>>,
}

impl Surroundings<'_> {
    /// Reports the first thing that keeps the namespaces of a process from moving.
    pub fn own_namespaces(&self, dir: &ProcDir, status: &Status) -> io::Result<Option<Obstacle>> {
        let pid = Pid(status.nest_pid());

        let (has_pids, has_users) = (status.inner_ids().is_some(), self.has_own(dir, namespaces::USERS)?);
        let refuse = |kind: usize, why, hint: Hint| {
            Ok(Some(obstacle(
                pid,
                "permission",
                format_args!("the {} namespace of process {pid}", namespaces::ALL[kind].1),
                why,
                hint,
            )))
        };
        if (has_pids || has_users) && self.confined()?.contains(&pid) {
            return Ok(Some(landlock::refused(pid, pid)));
        }
        if status.ns_pids.len() > 3 {
            return refuse(
                namespaces::PIDS,
                "it lies within another one",
                "keep the process on this node".into(),
            );
        }
        if has_pids
            && !self.is_below_moving_init(if status.is_inner_init() {
                status.tgid
            } else {
                status.ppid
            })
        {
            return refuse(
                namespaces::PIDS,
                "it moves only as a whole, and only with processes that stem from its PID 1",
                "move the first process of the container".into(),
            );
        }
        if dir.link("ns/pid_for_children").ok() != Some(dir.link("ns/pid")?)
            && (status.threads > 1 || self.init_below(dir).is_none())
        {
            return refuse(
                namespaces::PIDS + 1,
                "it moves only with its PID 1, which must be the only child of a process with one thread",
                Hint::Tree("move the tree (--tree)"),
            );
        }
        let has_other_mounts = self.has_own(dir, namespaces::MOUNTS)?;
        let outer = || fs::read_link(proc_fd(&self.files.outer().file_root()?.namespace())).ok();
        if has_other_mounts && Some(dir.link("ns/mnt")?) != outer() {
            return refuse(
                namespaces::MOUNTS,
                "a move takes only one file root, and one mount namespace of its own",
                "move each program by itself".into(),
            );
        }
        let sandbox = self.files.sandbox().filter(|_| !has_other_mounts);
        // A program of `dunlin exec` has some mounts of its container, and is the reason why those are shared.
        let guest = has_pids.then(|| self.other_member(pid, dir, namespaces::PIDS));
        let mut found = guest.transpose()?.flatten().or_else(|| sandbox?.obstacle(pid));
        for (kind, is_own) in [(namespaces::USERS, has_users), (namespaces::MOUNTS, sandbox.is_some())] {
            if is_own && found.is_none() {
                found = self.other_member(pid, dir, kind)?;
            }
        }
        Ok(found)
    }

    /// The freeze has surroundings of its own, and asks when all processes have stopped.
    fn confined(&self) -> io::Result<&[Pid]> {
        if let Some(all) = self.findings.confined.get() {
            return Ok(all);
        }
        let all = self.nest.confined()?;
        Ok(self.findings.confined.get_or_init(|| all))
    }

    /// Notes the mappings of a stopped process, so that they are not read again for its IPC namespace.
    pub fn note_mappings<'m>(&self, host: i32, all: impl Iterator<Item = &'m Mapping>) {
        let ids = all
            .filter(|it| it.shared)
            .filter_map(Memory::of)
            .filter_map(system_v_id);
        self.findings.attached.borrow_mut().insert(host, ids.collect());
    }

    /// Whether a process lacks the [usual](Surroundings::namespaces) namespace with this place in [`namespaces::ALL`].
    pub(crate) fn has_own(&self, dir: &ProcDir, kind: usize) -> io::Result<bool> {
        Ok(dir.link(&format!("ns/{}", namespaces::ALL[kind].0))? != self.namespaces()?[kind])
    }

    /// Whether any moving process has a namespace of its own. Its ancestors need the rights to make that.
    pub fn has_namespaces(&self) -> bool {
        let has_any = |host: &i32| {
            (0..=namespaces::PIDS).any(|kind| self.has_own(&ProcDir::process(*host), kind).unwrap_or(false))
        };
        *self
            .findings
            .has_namespaces
            .get_or_init(|| self.files.sandbox().is_some() || self.moving.iter().any(has_any))
    }

    /// Whether a process has the mounts of the move's sandbox.
    pub fn is_sandboxed(&self, dir: &ProcDir) -> io::Result<bool> {
        Ok(self.files.sandbox().is_some() && !self.has_own(dir, namespaces::MOUNTS)?)
    }

    /// The network namespaces of the moving processes but for the nest's, each with a member.
    pub(crate) fn own_networks(&self) -> &HashMap<PathBuf, i32> {
        self.findings.networks.get_or_init(|| {
            let all = self
                .moving
                .iter()
                .filter_map(|host| Some((ProcDir::process(*host).link("ns/net").ok()?, *host)));
            all.filter(|(link, _)| {
                self.namespaces()
                    .is_ok_and(|usual| *link != usual[CarriedKind::Network as usize])
            })
            .collect()
        })
    }

    /// A socket of sock_diag(7) in the network namespace with this id.
    pub fn diagnosis_of(&self, network: u64) -> io::Result<OwnedFd> {
        if self.own_networks().is_empty() {
            return self.diagnosis()?.try_clone_to_owned();
        }
        let link = PathBuf::from(format!("net:[{network}]"));
        let member = self.own_networks().get(&link).copied();
        let dir = ProcDir::process(member.unwrap_or_else(|| self.nest.init()));
        in_network(File::open(CarriedKind::Network.path(&dir))?.as_fd(), unix::diagnosis)
    }

    /// The user namespaces between the nest's and a process.
    pub fn user_namespaces(&self, dir: &ProcDir) -> io::Result<Vec<UserNamespace>> {
        let (link, mut known) = (dir.link("ns/user")?, self.findings.users.borrow_mut());
        if link != self.namespaces()?[namespaces::USERS] && !known.contains_key(&link) {
            known.insert(link.clone(), UserNamespace::read_all(File::open(dir.path("ns/user"))?)?);
        }
        Ok(known.get(&link).cloned().unwrap_or_default())
    }

    /// See [`Lineage::pids_owner`](crate::image::Lineage::pids_owner).
    pub fn pids_owner(&self, dir: &ProcDir, status: &Status) -> io::Result<Vec<UserNamespace>> {
        /// CAP_SYS_ADMIN, CAP_SYS_BOOT and CAP_CHECKPOINT_RESTORE.
        const OVER_PIDS: u64 = 1 << 21 | 1 << 22 | 1 << 40;
        if !status.is_inner_init() {
            return Ok(Vec::new());
        }
        let all = UserNamespace::read_all(owner_of(&File::open(dir.path("ns/pid"))?)?)?;
        let is_used = all
            .iter()
            .any(|it| self.moving.iter().any(|host| may_have(*host, it.id, OVER_PIDS)));
        Ok(if is_used { all } else { Vec::new() })
    }

    /// See [`Traits::clock_owners`](crate::image::Traits::clock_owners).
    pub fn clock_owners(&self, dir: &ProcDir) -> io::Result<[u64; 2]> {
        let of = |entry| io::Result::Ok(owner_of(&File::open(dir.path(entry))?)?.metadata()?.ino());
        Ok(if self.findings.users.borrow().is_empty() {
            [0; 2]
        } else {
            [of("ns/time")?, of("ns/time_for_children")?]
        })
    }

    /// What the next child of a process would get.
    pub fn for_children(&self, dir: &ProcDir) -> io::Result<ForChildren> {
        Ok(ForChildren {
            init: (self.moving.len() > 1).then(|| self.init_below(dir)).flatten(),
            clocks_ns: clocks::lead_of_children(dir)?,
        })
    }

    /// The only child of a process, if that moves, and is PID 1 of the namespace that further ones would get.
    fn init_below(&self, dir: &ProcDir) -> Option<Pid> {
        let theirs = dir
            .link("ns/pid_for_children")
            .ok()
            .filter(|it| self.namespaces().is_ok_and(|usual| *it != usual[namespaces::PIDS]))
            .filter(|it| dir.link("ns/pid").is_ok_and(|own| own != *it))?;
        let [host] = dir.children().ok()?[..] else { return None };
        let child = ProcDir::process(host);
        let status = child.status().ok()?;
        (status.is_inner_init() && self.moving.contains(&host) && child.link("ns/pid").ok()? == theirs)
            .then(|| Pid(status.nest_pid()))
    }

    /// Whether the mounts of frozen processes differ from their plan.
    pub fn have_mounts_changed(&self) -> bool {
        *self
            .findings
            .have_mounts_changed
            .get_or_init(|| self.files.sandbox().is_some_and(|it| it.has_changed()))
    }

    /// Reads the UTS, IPC, cgroup and network namespaces that move with a process. `planned` are those of an earlier look.
    pub fn carried_namespaces(
        &self,
        pid: Pid,
        dir: &ProcDir,
        planned: &[OwnNamespace],
        obstacles: &mut Vec<Obstacle>,
    ) -> io::Result<Vec<OwnNamespace>> {
        let (mut all, mut known) = (Vec::new(), self.findings.carried.borrow_mut());
        for (kind, usual) in CarriedKind::ALL.into_iter().zip(self.namespaces()?) {
            let link = fs::read_link(kind.path(dir))?;
            if link != *usual && !known.contains_key(&link) {
                let file = File::open(kind.path(dir))?;
                obstacles.extend(match self.other_member(pid, dir, kind as usize)? {
                    None if kind == CarriedKind::Ipc => self.lost_objects(pid, &link, &file)?,
                    found => found,
                });
                let is_sealed = planned.iter().any(|it| it.private_address().is_some()) && has_sealed_settings(dir);
                let (own, why) = (
                    OwnNamespace::read(kind, &file, if is_sealed { planned } else { &[] })?,
                    "it has devices, addresses, routes or filters beyond those of a plain loopback device",
                );
                obstacles.extend(own.is_connected().then(|| {
                    obstacle(
                        pid,
                        "network",
                        format_args!("the network namespace of process {pid}"),
                        why,
                        "use the network of the cluster (--network=host)",
                    )
                }));
                known.insert(link.clone(), own);
            }
            all.extend(known.get(&link).cloned());
        }
        Ok(all)
    }

    /// The sets and queues that [`Surroundings::carried_namespaces`] has found for a process.
    pub fn own_objects(&self, dir: &ProcDir) -> io::Result<Vec<ObjectId>> {
        Ok(self
            .findings
            .objects
            .borrow()
            .get(&dir.link("ns/ipc")?)
            .cloned()
            .unwrap_or_default())
    }

    /// Whether a process has the IPC namespace of a moving one. The ids of System V memory mean nothing in another.
    pub(super) fn shares_ipc(&self, host: i32) -> bool {
        let of = |host: &i32| fs::read_link(CarriedKind::Ipc.path(&ProcDir::process(*host))).ok();
        self.moving.iter().any(|moving| of(moving) == of(&host))
    }

    /// Such a process is a part of the move, also if it was forked just now.
    fn is_below_moving_init(&self, host: i32) -> bool {
        let status = |host| {
            ProcDir::process(host)
                .status()
                .ok()
                .filter(|it| it.inner_ids().is_some())
        };
        let mut known = self.findings.below_init.borrow_mut();
        let is_below = known.contains(&host)
            || std::iter::successors(status(host), |it| status(it.ppid))
                .any(|it| it.is_inner_init() && self.moving.contains(&it.tgid));
        known.extend(is_below.then_some(host));
        is_below
    }

    /// `kind` is a place in [`namespaces::ALL`].
    fn other_member(&self, pid: Pid, dir: &ProcDir, kind: usize) -> io::Result<Option<Obstacle>> {
        let (entry, name) = namespaces::ALL[kind];
        let entry = format!("ns/{entry}");
        let search = |link: &PathBuf| {
            let stays_in = |host: i32| {
                let dir = ProcDir::process(host);
                dir.link(&entry).is_ok_and(|it| it == *link) && !self.is_below_moving_init(host) && !dir.is_ending()
            };
            self.staying
                .iter()
                .find(|(host, _)| stays_in(*host))
                .map(|(_, pid)| *pid)
        };
        let other = *self
            .findings
            .members
            .borrow_mut()
            .entry(dir.link(&entry)?)
            .or_insert_with_key(search);
        Ok(other.map(|other| {
            let why = format!("process {other}, which stays here, is in it too");
            obstacle(
                pid,
                "sharing",
                format_args!("the {name} namespace of process {pid}"),
                why,
                Hint::TreeOr("move all its processes (--tree)", "let that one end"),
            )
        }))
    }

    /// Only attached memory moves. A move tells it by its id, so all processes must have the same namespace.
    fn lost_objects(&self, pid: Pid, link: &PathBuf, namespace: &File) -> io::Result<Option<Obstacle>> {
        let ids = |kind: ObjectKind| -> io::Result<BTreeSet<i32>> {
            Ok(kind
                .kernel_list()?
                .lines()
                .filter_map(|line| line.split_whitespace().nth(1)?.parse().ok())
                .collect())
        };
        let (memory, has_queues, objects) = in_ipc(namespace.as_fd(), || {
            Ok((
                ids(ObjectKind::Memory)?,
                !mqueue::saved::names()?.is_empty(),
                objects::list()?,
            ))
        })?;
        let is_other =
            |host: &&i32| fs::read_link(CarriedKind::Ipc.path(&ProcDir::process(**host))).is_ok_and(|it| it != *link);
        let (others, members): (Vec<i32>, Vec<i32>) = self.moving.iter().partition(is_other);
        let attached = BTreeSet::from_iter(members.into_iter().flat_map(|host| {
            let noted = self.findings.attached.borrow().get(&host).cloned();
            noted.unwrap_or_else(|| {
                shared::places(host)
                    .iter()
                    .filter_map(|it| system_v_id(it.memory))
                    .collect()
            })
        }));
        let refuse = |why| {
            obstacle(
                pid,
                "permission",
                format_args!("the IPC namespace of process {pid}"),
                why,
                "run the program in the IPC namespace of the nest",
            )
        };
        let Some(objects) = objects else {
            return Ok(Some(refuse(objects::TOO_MANY)));
        };
        self.findings.objects.borrow_mut().insert(link.clone(), objects);
        Ok(if has_queues {
            Some(refuse("it has POSIX message queues"))
        } else if !memory.is_empty() && !others.is_empty() {
            Some(refuse(
                "it has System V memory, and a relative that moves along is outside",
            ))
        } else {
            (attached != memory).then(|| {
                passing(refuse(
                    "its System V memory is not that which its processes have attached",
                ))
            })
        })
    }
}

fn system_v_id(memory: Memory) -> Option<i32> {
    match memory {
        Memory::SystemV(id) => Some(id),
        Memory::Anonymous(_) | Memory::File(_) => None,
    }
}

/// Whether a process sees /proc/sys read-only and cannot mount another, as in a container with the usual capabilities.
fn has_sealed_settings(dir: &ProcDir) -> bool {
    const BOUNDING: usize = 3;
    let may_mount = |status: Status| status.capabilities[BOUNDING] & CapabilitySet::SYS_ADMIN.bits() != 0;
    dir.status().is_ok_and(|it| !may_mount(it))
        && rustix::fs::statvfs(dir.path("root/proc/sys")).is_ok_and(|it| it.f_flag.contains(StatVfsMountFlags::RDONLY))
}
