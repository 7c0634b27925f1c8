//! Finds the processes that a move covers, and the obstacles on this node, while the processes run.
//!
//! Also reserves the processes for the move, so that no other move touches them.

use crate::asker::Asker;
use crate::outcome::MoveOutcome;
use crate::parts::sockets::owner;
use crate::preflight::Preflight;
use crate::preflight::outsider::{Outsiders, View};
use crate::{FILES_PER_PROCESS, NEST_FILTERS};
use dunlin_checkpoint::capture::Source;
use dunlin_nest::tasks::{children_of, has_ended, inner_init_of, is_inner_init, task};
use dunlin_peers::failure::{failure, nest_failure};
use dunlin_peers::timers;
use dunlin_process::confinement::tasks::limited_threads;
use dunlin_process::descriptors::met::Met;
use dunlin_process::descriptors::{has_descriptors_in_flight, internet, loopback};
use dunlin_process::error::CaptureError;
use dunlin_process::image::{Lineage, Relative};
use dunlin_process::memory::listing::Lister;
use dunlin_process::obstacle::{obstacle, passing};
use dunlin_process::surroundings::{Surroundings, is_younger};
use dunlin_process::suspects::Suspects;
use dunlin_proto::control::{Failure, FailureKind};
use dunlin_proto::ids::{LAST_OWN_PID, MoveId, Pid};
use dunlin_proto::relocation::MAX_MEMBERS;
use dunlin_storage::roots::Root;
use dunlin_sys::mutex::lock;
use dunlin_sys::open_files;
use dunlin_sys::procfs::ProcDir;
use dunlin_tasks::EXAMINATION;
use dunlin_tasks::processes::{census, fence};
use std::collections::{BTreeMap, BTreeSet};
use std::os::fd::AsFd;
use std::time::{Duration, Instant};

/// Why processes are looked at, and for whom.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// To find the obstacles of a move.
    Examine(Asker),
    /// To move them.
    Move(Asker),
    /// To move them, with a part of the memory ahead of the freeze. Their writes will be tracked.
    PreCopyMove(Asker),
}

impl Purpose {
    fn asker(self) -> Asker {
        let (Purpose::Examine(asker) | Purpose::Move(asker) | Purpose::PreCopyMove(asker)) = self;
        asker
    }
}

/// The terms on which processes are looked at.
pub(crate) struct Scope<'a> {
    pub(crate) purpose: Purpose,
    pub(crate) file_root: Option<&'a Root>,
    /// Whether their other descendants move too, although they are not looked at now.
    pub(crate) has_latecomers: bool,
    pub(crate) outsiders: Outsiders,
    pub(crate) lister: Lister,
    pub(crate) suspects: Suspects,
}

/// How long the health check of a container may take to give way. It is an obstacle after that.
const CHECK_ENDS_WITHIN: Duration = Duration::from_secs(10);
/// How long a move waits for the pause of a checkpoint.
const CHECKPOINT_ENDS_WITHIN: Duration = Duration::from_secs(60);
/// Running processes are not examined at one moment, so a short connection between two can show only one end.
const CONNECTION_ENDS_WITHIN: Duration = Duration::from_millis(200);

/// Whether a member is the child of another, and the parent of none.
fn is_leaf((pid, host): (Pid, i32), members: &[(Pid, i32)]) -> bool {
    let parent_of = |host: i32| task(host).map(|task| task.parent);
    let parent = parent_of(host);
    members[1..].contains(&(pid, host))
        && members.iter().any(|(other, _)| parent == Some(*other))
        && members.iter().all(|(_, other)| parent_of(*other) != Some(pid))
}

impl Preflight {
    /// The processes that a move covers, if the asker may move all of them. They come with their PIDs on the machine,
    /// parents first.
    pub fn process_set(&self, pid: Pid, tree: bool, asker: Asker) -> Result<Vec<(Pid, i32)>, MoveOutcome> {
        let mut process_set = vec![self.find(pid)?];
        if tree {
            process_set = self.partners.tree_of(process_set[0], asker).map_err(nest_failure)?;
        }
        asker.permit(&process_set).map_err(MoveOutcome::Refused)?;
        Ok(process_set)
    }

    /// Whether a process moves with its tree in any case, because it is PID 1 of a namespace, or has only such a child.
    pub fn needs_tree(&self, pid: Pid) -> bool {
        self.find(pid).is_ok_and(|(_, host)| is_inner_init(host) || matches!(children_of(host)[..], [(child, host)] if is_inner_init(host) && self.tasks.hidden.kind(child).is_none()))
    }

    /// A program of this node, with its PID on the machine.
    pub fn find(&self, pid: Pid) -> Result<(Pid, i32), Failure> {
        let nobody = || {
            failure(
                FailureKind::NoProcess,
                format!("process {pid} is not on this node"),
                Some("it has just moved or ended; `dunlin ps` tells"),
            )
        };
        if self.tasks.hidden.kind(pid).is_some() {
            return Err(nobody());
        }
        let host = self.tasks.nest.host_pid(pid).ok().flatten().ok_or_else(nobody)?;
        Ok((pid, host))
    }

    /// Fails if there are too many processes for one move. The limit of open files is checked before any process is
    /// touched, because the move itself opens some.
    pub fn has_room_for(&self, process_set: &[(Pid, i32)]) -> Result<(), Failure> {
        let (root, size) = (process_set.first().map_or(Pid(0), |(pid, _)| *pid), process_set.len());
        if size > MAX_MEMBERS {
            let message =
                format!("process {root} was not moved: a tree of {size} processes: at most {MAX_MEMBERS} move as one");
            let hint = Some("move parts of the tree, each with --tree");
            return Err(failure(FailureKind::Invalid, message, hint));
        }
        let most = open_files::left() / FILES_PER_PROCESS;
        if size > most {
            let message = format!(
                "process {root} was not moved: a tree of {size} processes: the daemon's limit of open files allows {most}"
            );
            let hint = Some("raise the limit of the daemon (LimitNOFILE= in dunlin.service)");
            return Err(failure(FailureKind::Other, message, hint));
        }
        Ok(())
    }

    /// Examines the members of a process set from index `from` on. Children that have ended meanwhile are removed from the
    /// process set. So are those that change under the examination, if the freeze finds them again as latecomers.
    pub(crate) fn prepare_sources(
        &self,
        process_set: &mut Vec<(Pid, i32)>,
        from: usize,
        met: &mut Met,
        scope: &Scope<'_>,
    ) -> Result<Vec<Source>, MoveOutcome> {
        let purpose = scope.purpose;
        if !matches!(purpose, Purpose::Examine { .. }) {
            self.tasks
                .nest
                .set_leaving(process_set[from..].iter().map(|(pid, _)| *pid).collect())
                .map_err(nest_failure)?;
        }
        let identify = |fd: std::os::fd::BorrowedFd<'_>| self.streams.identify(fd);
        let around = self.surroundings(&identify, process_set, scope);
        let watch = matches!(purpose, Purpose::PreCopyMove { .. });
        let is_drain = matches!(purpose.asker(), Asker::Drain { .. });
        let mut sources: Vec<Source> = Vec::new();
        let mut obstacles = Vec::new();
        let root = process_set.first().copied();
        let mut ended = Vec::new();
        let mut named: BTreeSet<Pid> = BTreeSet::new();
        for member in &process_set[from..] {
            let (pid, host) = member;
            let prepared = self
                .lineage(*pid, *host, &mut named)
                .and_then(|lineage| Source::prepare(*host, lineage, NEST_FILTERS, &around, met, watch));
            let is_gone = matches!(prepared, Err(CaptureError::Gone)) && has_ended(*host);
            match prepared {
                Ok(source) => sources.push(source),
                Err(_) if is_gone && root != Some(*member) => ended.push(*member),
                Err(CaptureError::Gone | CaptureError::Changed(_))
                    if scope.has_latecomers && from == 0 && is_leaf(*member, process_set) =>
                {
                    ended.push(*member);
                }
                Err(CaptureError::Obstacles(more)) if is_drain && self.may_end_soon(*member) => {
                    obstacles.extend(more.into_iter().map(passing));
                }
                Err(CaptureError::Obstacles(more)) => obstacles.extend(more),
                Err(error) => {
                    sources.into_iter().for_each(Source::abandon);
                    if is_gone {
                        let message = format!("process {pid} has ended");
                        return Err(MoveOutcome::Failed(failure(FailureKind::NoProcess, message, None)));
                    }
                    let error = match error {
                        CaptureError::Gone => CaptureError::Changed("its mappings, files or threads have changed"),
                        other => other,
                    };
                    let message = format!("process {pid} cannot be captured: {error}; it runs on here");
                    return Err(MoveOutcome::because(
                        error,
                        failure(FailureKind::MoveFailed, message, None),
                    ));
                }
            }
        }
        process_set.retain(|member| !ended.contains(member));
        let process_set = &self.with_latecomers(process_set, scope);
        // The sockets of a latecomer, or of a process with an obstacle, are not known. Their other ends would seem to be left
        // behind. The freeze checks all sockets again.
        let knows_all_sockets = obstacles.is_empty() && (!scope.has_latecomers || process_set.len() == sources.len());
        obstacles.extend(self.torn_sessions(process_set));
        obstacles.extend(super::reapers::parted(self, process_set));
        obstacles.extend(fence::left_container(&self.tasks.nest, &self.tasks.hidden, process_set));
        obstacles.extend(
            sources
                .iter()
                .filter_map(|it| super::death_signals::signalled_child(self, (it.pid, it.host), process_set)),
        );
        // A new process of a container joins the move later.
        let is_outside =
            |host| inner_init_of(host).is_none_or(|init| process_set.iter().all(|it| it.0 != init)) && !has_ended(host);
        obstacles.extend(self.streams.torn_terminals(&sources, process_set, |pid| {
            self.find(pid).is_ok_and(|it| is_outside(it.1))
        }));
        for source in &sources {
            let watched = source.is_watched() && !self.is_served(source.pid, source.host);
            if watched {
                obstacles.push(obstacle(
                    source.pid,
                    "memory",
                    format_args!("process {}", source.pid),
                    "it was forked by a process whose pages were still elsewhere, and so are some of its own",
                    "try again when its parent's pages have come (see `pages_elsewhere` in `dunlin ps`)",
                ));
            }
        }
        if knows_all_sockets {
            let each = sources.iter().map(|source| (source.pid, owner(source).sockets()));
            let each = each.flat_map(|(pid, sockets)| sockets.map(move |(_, number, _, socket)| (pid, number, socket)));
            let deadline = Instant::now() + CONNECTION_ENDS_WITHIN;
            let parted = internet::parted(each, |pid, number, socket, is_served| {
                let member = process_set.iter().find(|(member, _)| *member == pid);
                let (Some((_, host)), Ok(diagnosis)) = (member, around.diagnosis_of(socket.network)) else {
                    return false;
                };
                let is_free = || !loopback::needs_peer(diagnosis.as_fd(), (*host, number), socket, is_served);
                timers::wait_until(
                    deadline.saturating_duration_since(Instant::now()),
                    Duration::from_millis(1),
                    is_free,
                )
            });
            // Only the freeze sees the sockets that are in flight, and the other ends may be among them.
            if !parted.is_empty() && !process_set.iter().any(|(_, host)| has_descriptors_in_flight(*host)) {
                obstacles.extend(parted);
            }
        }
        if obstacles.is_empty() {
            if !matches!(purpose, Purpose::Examine { .. }) {
                Source::watch_readings(&mut sources);
            }
            return Ok(sources);
        }
        sources.into_iter().for_each(Source::abandon);
        Err(MoveOutcome::Refused(obstacles))
    }

    fn with_latecomers(&self, process_set: &[(Pid, i32)], scope: &Scope<'_>) -> Vec<(Pid, i32)> {
        match scope.has_latecomers {
            true => self.partners.families(process_set.to_vec()),
            false => process_set.to_vec(),
        }
    }

    /// Whether a process may be a helper for one request, such as the sandbox in which sshd checks a login.
    fn may_end_soon(&self, (pid, host): (Pid, i32)) -> bool {
        !self.catalog.is_bound(pid) && is_younger(host, Duration::from_secs(5))
    }

    /// What the capture engine must know of the other processes of the nest.
    pub(crate) fn surroundings<'a>(
        &'a self,
        identify: &'a dyn Fn(std::os::fd::BorrowedFd<'_>) -> Option<(dunlin_proto::ids::RunId, u8)>,
        process_set: &[(Pid, i32)],
        scope: &Scope<'a>,
    ) -> Surroundings<'a> {
        let Scope { purpose, file_root, .. } = *scope;
        // The census comes before the search for descendants. Otherwise a child that is forked in between would seem to stay.
        let all = census::all(&self.tasks.nest);
        let process_set = &self.with_latecomers(process_set, scope);
        let mut moving: BTreeSet<i32> = process_set.iter().map(|(_, host)| *host).collect();
        if scope.has_latecomers {
            // A child that is ending has its descriptors for a while. The freeze waits for that.
            let children = |(_, host): &(Pid, i32)| ProcDir::process(*host).children().unwrap_or_default();
            moving.extend(process_set.iter().flat_map(children));
        }
        let (mut staying, mut others) = (Vec::new(), Vec::new());
        for (host, pid) in all {
            if !moving.contains(&host) && pid.0 > LAST_OWN_PID && self.tasks.hidden.kind(pid).is_none() {
                staying.push((host, pid));
            } else {
                others.push(host);
            }
        }
        let mut planned = BTreeSet::new();
        if let Purpose::Examine(asker) = purpose {
            let candidates = self.segments.candidates(process_set, false).into_iter();
            planned.extend(
                candidates
                    .filter(|one| asker.may_split() || one.staying.is_empty())
                    .map(|one| one.memory),
            );
        }
        let moving = Vec::from_iter(process_set.iter().map(|(_, host)| *host));
        let files = self.files.in_root(file_root);
        let asker = purpose.asker();
        let view = View {
            nest: self.tasks.nest.clone(),
            segments: self.segments.clone(),
            planned,
            open_files: self.open_files.clone(),
            relays: self.relays.clone(),
            asker,
            outsiders: scope.outsiders.clone(),
        };
        let inside = self.datapath.inside_of(&moving);
        let mut around = Surroundings::new(identify, moving, staying, others, inside, Box::new(view), files);
        around.lister = scope.lister.clone();
        around.suspects = scope.suspects.clone();
        around
    }

    /// The relatives of a process. `named` has those that the destination knows already, and gets the others.
    fn lineage(&self, pid: Pid, host: i32, named: &mut BTreeSet<Pid>) -> Result<Lineage, CaptureError> {
        let dir = ProcDir::process(host);
        let status = dir.status()?;

        let parent = ProcDir::process(status.ppid)
            .status()
            .map(|s| Pid(s.nest_pid()))
            .unwrap_or(Pid(1));
        let resident = self.tasks.residents.get(pid);
        let command = match &resident {
            Some(resident) => resident.command.clone(),
            None => {
                let text = dir.bytes("cmdline")?;
                let words: Vec<_> = text.split(|b| *b == 0).filter(|w| !w.is_empty()).collect();
                String::from_utf8_lossy(&words.join(&b' ')).into_owned()
            }
        };
        named.insert(pid);
        let [_, pgid, sid] = status.nest_ids().map(Pid);
        let reaper = status.inner_ids().and_then(|_| inner_init_of(host)).unwrap_or(Pid(1));
        let relatives = self.relatives([parent, pgid, sid], (sid, reaper), named)?;
        let mut reapers = if relatives.is_empty() {
            Vec::new()
        } else {
            self.tasks.nest.reapers()?
        };
        reapers.retain(|reaper| relatives.iter().any(|it| it.pid == *reaper && !it.ended));
        Ok(Lineage {
            pid,
            ppid: parent,
            pgid,
            sid,
            terminal: self.streams.terminal(pid)?,
            children: Vec::new(),
            relatives,
            reapers,
            moves: resident.map_or(0, |r| r.moves),
            command,
            limited_threads: limited_threads(&status),
            is_jailed: false,
            needs_new_task: false,
            pids_owner: Vec::new(),
            own_terminal: None,
            inner: Default::default(),
            founder: self.tasks.nest.founder_of(sid)?,
            tag: self.tasks.nest.export_tag(sid)?,
        })
    }

    /// Describes these relatives of a process in this session, and their relatives in turn. Ended ones count as children
    /// of `reaper`.
    fn relatives(
        &self,
        of: [Pid; 3],
        (sid, reaper): (Pid, Pid),
        named: &mut BTreeSet<Pid>,
    ) -> Result<Vec<Relative>, CaptureError> {
        let mut relatives = Vec::new();
        let mut queue = of.to_vec();
        while let Some(pid) = queue.pop() {
            if pid.0 <= 1 || !named.insert(pid) {
                continue;
            }
            let task = self.tasks.nest.host_pid(pid)?.and_then(task);
            let relative = match task.filter(|task| !task.ended) {
                Some(task) => Relative {
                    pid,
                    ppid: task.parent,
                    pgid: task.group,
                    sid: task.session,
                    ended: false,
                },
                None => Relative {
                    pid,
                    ppid: reaper,
                    pgid: pid,
                    sid,
                    ended: true,
                },
            };
            queue.extend([relative.ppid, relative.pgid, relative.sid]);
            relatives.push(relative);
        }
        Ok(relatives)
    }

    /// Adds processes to those of a move that is in its freeze, and so cannot wait.
    pub(crate) fn reserve_latecomers(&self, more: &[(Pid, i32)], id: MoveId) -> Result<(), MoveOutcome> {
        let mut busy = lock(&self.tasks.busy);
        if let Some((pid, _)) = more.iter().find(|(pid, _)| busy.get(pid).is_some_and(|by| *by != id)) {
            let message = format!("its new process {pid} is being examined or moved");
            let failed = failure(FailureKind::MoveFailed, message, None);
            return Err(MoveOutcome::because(CaptureError::Forked, failed));
        }
        busy.extend(more.iter().map(|(pid, _)| (*pid, id)));
        Ok(())
    }

    /// Has others wait for the processes of this id during `work`, which is a part of a checkpoint.
    pub(crate) fn as_checkpoint<T>(&self, id: MoveId, work: impl FnOnce() -> T) -> T {
        lock(&self.checkpoints).insert(id);
        let result = work();
        lock(&self.checkpoints).remove(&id);
        result
    }

    /// Reserves processes for a move. Waits up to 5 s for an examination or an arrival to end. Fails if another move
    /// has one of them.
    pub(crate) fn reserve_party(&self, process_set: &[(Pid, i32)], id: MoveId) -> Result<(), MoveOutcome> {
        let mut busy = lock(&self.tasks.busy);
        // An examination takes milliseconds. So does an arrival, which ends when the home knows where the process is.
        let deadline = Instant::now() + Duration::from_secs(5);
        let is_short = |by: &MoveId| by.source != self.here || by.nonce == EXAMINATION || id.nonce == EXAMINATION;
        let in_use =
            |busy: &BTreeMap<Pid, MoveId>| process_set.iter().any(|(pid, _)| busy.get(pid).is_some_and(is_short));
        // Nobody has asked for the checkpoints of a job, so they fail no command.
        let is_saved = |busy: &BTreeMap<Pid, MoveId>| {
            let mut holders = process_set.iter().filter_map(|(pid, _)| busy.get(pid));
            holders.any(|by| lock(&self.checkpoints).contains(by)) && deadline.elapsed() < CHECKPOINT_ENDS_WITHIN
        };
        while in_use(&busy) && Instant::now() < deadline || is_saved(&busy) {
            drop(busy);
            std::thread::sleep(Duration::from_millis(1));
            busy = lock(&self.tasks.busy);
        }
        for (pid, _) in process_set {
            if let Some(other) = busy.get(pid) {
                let message = format!("process {pid} is already being moved ({other})");
                let hint = Some("wait for that move to end");
                return Err(MoveOutcome::Failed(failure(FailureKind::Invalid, message, hint)));
            }
        }
        busy.extend(process_set.iter().map(|(pid, _)| (*pid, id)));
        drop(busy);
        let is_visited = |(pid, _): &(Pid, i32)| lock(&self.tasks.visited).contains(pid);
        timers::wait_until(CHECK_ENDS_WITHIN, Duration::from_millis(1), || {
            !process_set.iter().any(is_visited)
        });
        Ok(())
    }
}
