//! Checks that the namespaces of the moving processes have no other members, and nothing that a move would lose.

use super::Surroundings;
use crate::confinement::landlock;
use crate::memory::shared::{self, Memory};
use crate::namespaces::{self, CarriedKind, OwnNamespace};
use crate::obstacle::{obstacle, passing};
use dunlin_proto::control::Obstacle;
use dunlin_proto::ids::Pid;
use dunlin_sys::ipc::{ObjectKind, mqueue};
use dunlin_sys::namespace::in_ipc;
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::procfs::status::Status;
use std::cell::{OnceCell, RefCell};
use std::collections::{BTreeSet, HashMap};
use std::fs::{self, File};
use std::io;
use std::os::fd::AsFd;
use std::path::PathBuf;

/// What was found for one process holds for the other members. The keys are the links of namespaces.
#[derive(Default)]
pub(super) struct Findings {
    members: RefCell<HashMap<PathBuf, Option<Pid>>>,
    carried: RefCell<HashMap<PathBuf, OwnNamespace>>,
    have_mounts_changed: OnceCell<bool>,
}

impl Surroundings<'_> {
    /// Reports the first thing that keeps the namespaces of a process from moving.
    pub(crate) fn own_namespaces(&self, dir: &ProcDir, status: &Status) -> io::Result<Option<Obstacle>> {
        let pid = Pid(status.nest_pid());
        if let found @ Some(_) = namespaces::of_process(pid, dir, self.namespaces()?)? {
            return Ok(found);
        }
        match (self.of_pid_namespace(pid, dir, status)?, self.files.sandbox()) {
            (None, Some(sandbox)) => Ok(sandbox
                .obstacle(pid)
                .or(self.other_member(pid, dir, namespaces::MOUNTS)?)),
            (found, _) => Ok(found),
        }
    }

    fn of_pid_namespace(&self, pid: Pid, dir: &ProcDir, status: &Status) -> io::Result<Option<Obstacle>> {
        if status.inner_ids().is_none() {
            return Ok(None);
        }
        let refuse = |why, hint| {
            Some(obstacle(
                pid,
                "permission",
                format_args!("the PID namespace of process {pid}"),
                why,
                hint,
            ))
        };
        Ok(match self.nest.confined()? {
            None => refuse("the nest is of an older version", "drain this node, and reboot it"),
            Some(all) if all.contains(&pid) => Some(landlock::refused(pid, pid)),
            Some(_) if status.ns_pids.len() > 3 => {
                refuse("it lies within another one", "keep the process on this node")
            }
            Some(_) if !self.is_below_moving_init(status.tgid) => refuse(
                "it moves only as a whole, and only with processes that stem from its PID 1",
                "move the first process of the container",
            ),
            Some(_) => self.other_member(pid, dir, namespaces::PIDS)?,
        })
    }

    /// Whether the mounts of frozen processes differ from their plan.
    pub(crate) fn have_mounts_changed(&self) -> bool {
        *self
            .findings
            .have_mounts_changed
            .get_or_init(|| self.files.sandbox().is_some_and(|it| it.has_changed()))
    }

    /// Reads the UTS, IPC and cgroup namespaces that move with a process.
    pub(crate) fn carried_namespaces(
        &self,
        pid: Pid,
        dir: &ProcDir,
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
                known.insert(link.clone(), OwnNamespace::read(kind, &file)?);
            }
            all.extend(known.get(&link).cloned());
        }
        Ok(all)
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
        std::iter::successors(status(host), |it| status(it.ppid))
            .any(|it| it.is_inner_init() && self.moving.contains(&it.tgid))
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
                "move all its processes (--tree), or let that one end",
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
        let (memory, has_others) = in_ipc(namespace.as_fd(), || {
            let others =
                ids(ObjectKind::Semaphores)?.len() + ids(ObjectKind::Queue)?.len() + mqueue::saved::names()?.len();
            Ok((ids(ObjectKind::Memory)?, others > 0))
        })?;
        let is_other =
            |host: &&i32| fs::read_link(CarriedKind::Ipc.path(&ProcDir::process(**host))).is_ok_and(|it| it != *link);
        let (others, members): (Vec<i32>, Vec<i32>) = self.moving.iter().partition(is_other);
        let attached =
            BTreeSet::from_iter(
                members
                    .into_iter()
                    .flat_map(shared::places)
                    .filter_map(|place| match place.memory {
                        Memory::SystemV(id) => Some(id),
                        Memory::Anonymous(_) | Memory::File(_) => None,
                    }),
            );
        let refuse = |why| {
            obstacle(
                pid,
                "permission",
                format_args!("the IPC namespace of process {pid}"),
                why,
                "run the program in the IPC namespace of the nest",
            )
        };
        Ok(if has_others || !memory.is_empty() && !others.is_empty() {
            Some(refuse("it has System V objects or message queues"))
        } else {
            (attached != memory).then(|| {
                passing(refuse(
                    "its System V objects are not the memory that its processes have attached",
                ))
            })
        })
    }
}
