//! Prepares the processes of a move at the destination, while they still run at the source.
//!
//! For each process, the destination makes a blank with the right PID and parent, and gives it everything that the plan
//! names.

use crate::destination::forks::Forks;
use crate::destination::memory::fill_ahead;
use crate::destination::site::{Site, Target, with_kit};
use crate::error::{ArrivalError, during, family_not_made, other};
use crate::payload::{self, FrozenProcess, Prepare, Prepared};
use crate::requests::GetClocks;
use crate::transfer::StateReader;
use dunlin_checkpoint::restore::{Blank, make_namespaces, make_pids_owner, open_file_systems};
use dunlin_cluster::relocation::Limits;
use dunlin_nest::Grouping;
use dunlin_peers::Peers;
use dunlin_process::descriptors::nameless::bulk::FilePart;
use dunlin_process::descriptors::{Files, Kit};
use dunlin_process::error::RestoreError;
use dunlin_process::files::FileRoot;
use dunlin_process::image::{Lineage, Plan};
use dunlin_process::obstacle::{obstacle, passing};
use dunlin_process::steps;
use dunlin_process::tracee::clocks;
use dunlin_proto::ids::{ImageId, Pid, Slot};
use dunlin_proto::relocation::MAX_MEMBERS;
use dunlin_sys::procfs::{ProcDir, memory_available};
use dunlin_tasks::surrogates::registry::HiddenKind;
use dunlin_tasks::surrogates::tasks::KnownRelatives;
use std::collections::BTreeSet;
use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How long signals to the surrogate of an arriving process may take to reach the process.
const PASSED_ON_WITHIN: Duration = Duration::from_secs(1);

/// A move to this node before its freeze.
pub(super) struct PreparedArrival {
    /// The connection on which the essences will come.
    pub(super) state: StateReader,
    /// In the order of the site's blanks.
    pub(super) processes: Vec<PreparedProcess>,
}

/// A process that has a blank.
pub(super) struct PreparedProcess {
    pub(super) target: Target,
    /// The pidfd of its task, unless that could not be opened.
    pub(super) pidfd: Option<OwnedFd>,
    /// The surrogates that are here only as its relatives.
    pub(super) relatives: Vec<Pid>,
    pub(super) plan: Plan,
    /// The image from which its pages come.
    pub(super) image: ImageId,
}

impl PreparedProcess {
    /// Its descriptors in the freeze.
    pub(super) fn files<'a>(&'a self, frozen: &'a FrozenProcess) -> &'a Files {
        frozen.essence.files.as_ref().unwrap_or(&self.plan.image.files)
    }
}

impl PreparedArrival {
    /// Reads the plans of the processes, and prepares a blank for each.
    pub(super) fn prepare(site: &mut Site, payload: &[u8]) -> Result<PreparedArrival, ArrivalError> {
        let _patience = dunlin_peers::patience::Patience::lasting();
        let state = site.destination.transfers.take(site.id, most_state_bytes())?;
        site.clocks_ahead = clocks_ahead(&site.destination.tasks.peers, site.id.source)?;
        PreparedArrival::read(site, payload, state)
    }

    /// The same from any `state`. The site must have its clocks.
    pub(super) fn read(
        site: &mut Site,
        payload: &[u8],
        mut state: StateReader,
    ) -> Result<PreparedArrival, ArrivalError> {
        let Prepare { processes, fork_groups } = payload::decode(payload)?;
        let count = processes as usize;
        if count == 0 || count > MAX_MEMBERS || fork_groups > processes {
            return Err(ArrivalError::Count(count));
        }
        state.set_patience(Limits::of(count).prepare);
        site.common.placeholders = Some(Vec::new());
        // It keeps the terminals open until everything is prepared.
        let mut relatives = KnownRelatives::default();
        let processes = site.prepare_all(&mut state, count, fork_groups as usize, &mut relatives)?;
        match site.connect(&processes) {
            Ok(()) => Ok(PreparedArrival { state, processes }),
            Err(error) => {
                site.spent = Some(state);
                Err(error)
            }
        }
    }
}

impl Site {
    fn prepare_all(
        &mut self,
        state: &mut StateReader,
        count: usize,
        fork_groups: usize,
        relatives: &mut KnownRelatives,
    ) -> Result<Vec<PreparedProcess>, ArrivalError> {
        // First find or make all tasks, parents before children, while each is still a plain surrogate. Then prepare
        // what is in them.
        let mut lineages: Vec<Lineage> = (0..count).map(|_| state.read()).collect::<Result<_, _>>()?;
        lineages.iter_mut().for_each(|lineage| self.give_to_next_run(lineage));
        let moving: BTreeSet<Pid> = lineages.iter().map(|lineage| lineage.pid).collect();
        relatives.has_pid_namespace = lineages.iter().any(|it| !it.inner.is_empty());
        let (mut forks, mut places) = (Forks::read(self, state, fork_groups, &mut lineages)?, Vec::new());
        for lineage in &mut lineages {
            lineage.children.retain(|child| !moving.contains(&child.pid));
            self.parts
                .iter_mut()
                .try_for_each(|part| part.place(lineage, relatives))?;
            relatives.fork = forks.parent_of(lineage).zip(Some(lineage.pid));
            relatives.pids_owner = make_pids_owner(lineage, &mut self.common)?;
            let place = self.make_place(lineage, relatives)?;
            match relatives.forked.take().filter(|host| *host == place.0.task.host) {
                Some(_) => forks.add_child(lineage, place.0.task),
                None => forks.fill(self, &place.0, state)?,
            }
            places.push(place);
        }
        steps::mark("making tasks");
        let mut processes = Vec::new();
        for (target, pidfd, relatives) in places {
            let mut process: Prepared = state.read()?;
            self.fit_to_next_run(&mut process);
            steps::mark("reading plans");
            if process.plan.image.lineage.pid != target.pid {
                return Err(ArrivalError::Protocol(
                    "the plans are not of the processes that were announced",
                ));
            }
            self.prepare_one(&target, &mut process, &forks)?;
            steps::mark("beginning the pre-copy");
            let Prepared { plan, image, parts, .. } = process;
            for _ in 0..parts {
                self.write_part(&plan, &state.read()?)?;
            }
            processes.push(PreparedProcess {
                target,
                pidfd,
                relatives,
                plan,
                image,
            });
        }
        Ok(processes)
    }

    /// Writes some content of a large file that travels with this plan.
    pub(super) fn write_part(&self, plan: &Plan, part: &FilePart) -> Result<(), ArrivalError> {
        let written = part.write(&plan.image.files.nameless, &self.common);
        written.map_err(during("filling a file that travels"))
    }

    /// Connects the blanks with each other, and with the images of their memory.
    fn connect(&mut self, processes: &[PreparedProcess]) -> Result<(), ArrivalError> {
        with_kit(&self.destination, self.file_root.as_ref(), &mut self.common, |kit| {
            Blank::connect(&mut self.blanks, kit)
        })?;
        self.parts
            .iter_mut()
            .try_for_each(|part| part.connected(&self.blanks))?;
        steps::mark("connecting descriptors");
        let all = self.blanks.iter().zip(processes.iter().map(|process| process.image));
        self.paging
            .prepare(&self.destination, all)
            .map_err(during("preparing the pager"))?;
        steps::mark("connecting the pager");
        Ok(())
    }

    /// Finds or makes the task that will become a process. Returns it with its pidfd and its relatives.
    pub(super) fn make_place(
        &mut self,
        lineage: &Lineage,
        relatives: &mut KnownRelatives,
    ) -> Result<(Target, Option<OwnedFd>, Vec<Pid>), ArrivalError> {
        let (destination, pid) = (&self.destination, lineage.pid);
        let (is_replaced, last_end) = (
            destination.tasks.surrogates.is_unfit(lineage)?,
            destination.tasks.exits.latest(),
        );
        // What a surrogate has not reported is lost when it is replaced.
        if is_replaced {
            destination.relatives.pass_on_pending(vec![pid], PASSED_ON_WITHIN)?;
        }
        if lineage.inner.is_init(pid) || is_replaced && lineage.needs_new_task {
            let members = destination
                .tasks
                .surrogates
                .tasks_below(pid)
                .map_err(|error| family_not_made(pid, "replacing its entry", error))?;
            destination
                .relatives
                .pass_on_pending(members.iter().map(|it| it.0).collect(), PASSED_ON_WITHIN)?;
            destination.tasks.surrogates.evict(&members)?;
            for (member, _) in members {
                if let Some(ended) = destination
                    .tasks
                    .exits
                    .ended(member)
                    .filter(|ended| ended.number > last_end)
                {
                    destination.tasks.surrogates.end(member, ended.status)?;
                }
            }
        }
        let task = destination.tasks.surrogates.task_for_arrival(lineage, relatives);
        // An end that came between the old surrogate and the new one has found neither.
        if is_replaced
            && let Some(ended) = destination
                .tasks
                .exits
                .ended(pid)
                .filter(|ended| ended.number > last_end)
        {
            destination.tasks.surrogates.end(pid, ended.status)?;
            return Err(RestoreError::Died(pid).into());
        }
        if task
            .as_ref()
            .is_err_and(|error| error.kind() == io::ErrorKind::AlreadyExists)
        {
            // The surrogates that a killed daemon has left may keep the PID as their session. None is ended during an arrival.
            destination.relatives.sweep_soon();
            let (object, why) = (format!("PID {pid}"), "it is still in use on the destination");
            return Err(Box::new(passing(obstacle(pid, "kernel", object, why, "try again"))).into());
        }
        let task = task.map_err(|error| family_not_made(pid, "making its entry", error))?;
        destination
            .tasks
            .nest
            .entangle(task.host)
            .map_err(during("putting it behind the fence"))?;
        let pidfd = destination.tasks.nest.pidfd(pid).ok().flatten();
        let comm = dunlin_sys::surrogate::title::of(&ProcDir::process(task.host)).unwrap_or_default();
        let target = Target { pid, task, comm };
        self.inner_inits.extend(lineage.inner.is_init(pid).then_some(task.host));
        self.targets.push(target.clone());
        destination.tasks.hidden.set_arriving(pid, &self.arriving);
        let mut relatives: Vec<Pid> = [lineage.ppid, lineage.pgid, lineage.sid].into();
        relatives.retain(|pid| destination.tasks.hidden.kind(*pid) == Some(HiddenKind::Relative));
        relatives.dedup();
        Ok((target, pidfd, relatives))
    }

    /// Makes the namespaces of a process and opens its files, unless that is done.
    pub(super) fn surround(&mut self, host: i32, plan: &mut Plan, grouping: Grouping) -> Result<(), ArrivalError> {
        if let Some((table, quota)) = plan.mounts.as_mut().zip(grouping.quota) {
            Arc::make_mut(table).show_groups(&self.destination.tasks.nest.limited_group(quota)?.directories());
        }
        make_namespaces(plan, &mut self.common)?;
        self.parts
            .iter_mut()
            .try_for_each(|part| part.expect(plan, &mut self.common))?;
        let opened = self.open_files(host, plan);
        opened.map_err(|error| Box::new(self.destination.without_files(plan, &error)))?;
        if let Some(find) = self.find_files.take() {
            self.common.copies = find(self.destination.files.in_root(self.file_root.as_ref()).root())?;
        }
        Ok(())
    }

    /// The first process brings the file root, and the first member of a sandbox brings that.
    fn open_files(&mut self, host: i32, plan: &Plan) -> io::Result<()> {
        let destination = &self.destination;
        let root = match &mut self.file_root {
            Some(root) => root,
            none => {
                let mut root = destination.roots.open(plan.file_root)?;
                match self.find_files {
                    Some(_) => root.expect_present(&plan.copied, self.next_run.is_none()),
                    None => root.expect(&plan.copied)?,
                }
                none.insert(root)
            }
        };
        let Some(table) = plan.mounts.as_ref().filter(|_| root.sandbox().is_none()) else {
            return Ok(());
        };
        let viewer = match self.inner_inits[..] {
            [] => host,
            [init] => init,
            _ => return Err(io::Error::other("the move has several PID namespaces")),
        };
        let init = ProcDir::process(destination.tasks.nest.init_pid());
        let contexts = destination
            .tasks
            .surrogates
            .with_stopped(viewer, |thread| open_file_systems(thread, plan, &self.common, &init))?;
        let owner = table.owner.and_then(|id| self.common.namespace(id));
        root.build_sandbox(table, &plan.image.traits.rights(), contexts, owner)
    }

    /// Prepares one process as far as possible before the freeze.
    pub(super) fn prepare_one(
        &mut self,
        &Target { pid, task, .. }: &Target,
        process: &mut Prepared,
        forks: &Forks,
    ) -> Result<(), ArrivalError> {
        let tasks = &self.destination.tasks;
        // Only the surrogate at its home has the groups that the process itself has entered.
        if tasks.hidden.kind(pid) != Some(HiddenKind::Departed) {
            let left = tasks.nest.leave_inherited(task.host, process.grouping);
            left.map_err(during("taking it out of its parent's control groups"))?;
        }
        let waiting = forks.empty_tasks(self);
        let joined = self
            .destination
            .tasks
            .quotas
            .join(task.host, process.grouping, &waiting);
        joined.map_err(during("putting it into its control groups"))?;
        self.surround(task.host, &mut process.plan, process.grouping)?;
        let (destination, tag) = (&*self.destination, self.id.to_string());
        if self.findable.add(&process.plan, &tag) {
            let kept = destination.remember_unfinished(self.id, &self.findable);
            kept.map_err(during("its record could not be kept"))?;
        }
        self.common.tag = tag;
        destination
            .tasks
            .nest
            .set_reaper(pid, process.plan.image.traits.subreaper)?;
        let offsets = [0, 1].map(|i| {
            let (least, most) = self.clocks_ahead[i];
            let own = process.clock_offsets_ns[i];
            (own + least, own + most)
        });
        for part in &mut self.parts {
            part.prepare(&process.plan, &mut self.common)?;
        }
        steps::mark("groups, roots and parts");
        let ppid = process.plan.image.lineage.ppid;
        let parent = self.blanks.iter().find(|it| it.tracee.pid == ppid);
        let forked = (parent, forks.of(pid, &process.inherited));
        let prepare =
            |kit: &mut Kit<'_>| Blank::prepare(task.host, !task.was_surrogate, &process.plan, forked, offsets, kit);
        let made = self.blanks.len();
        let blank = with_kit(destination, self.file_root.as_ref(), &mut self.common, prepare)?;
        self.blanks.push(blank);
        let blank = &mut self.blanks[made];
        self.parts.iter_mut().try_for_each(|part| part.prepared(blank))?;
        // The surrogate does not report any more. What it has reported must reach the process first, because signals
        // that are sent to the process here would overtake it.
        if task.was_surrogate {
            let passed_on = destination.relatives.pass_on(&[pid], Instant::now() + PASSED_ON_WITHIN);
            passed_on.map_err(other)?;
        }
        // The blank has these pages now.
        process.plan.file_pages = Vec::new();
        match process.ahead {
            true => fill_ahead(destination, self.id, blank, process.image),
            false => Ok(()),
        }
    }
}

/// How much is read of the state of one move: half of the available memory.
pub(super) fn most_state_bytes() -> u64 {
    memory_available().unwrap_or(u64::MAX) / 2
}

/// Measures how far the monotonic clocks of a node are ahead of ours, as lower and upper bounds in nanoseconds. The
/// other clock was read between our question and the arrival of the answer. Several questions make the bounds
/// closer.
fn clocks_ahead(peers: &Peers, of: Slot) -> io::Result<[(i64, i64); 2]> {
    const QUESTIONS: usize = 8;
    let mut bounds = [(i64::MIN, i64::MAX); 2];
    for _ in 0..QUESTIONS {
        let before = clocks::now();
        let theirs = peers.ask(of, &GetClocks).map_err(io::Error::other)?;
        let after = clocks::now();
        bounds = [0, 1].map(|i| {
            let (least, most): (i64, i64) = bounds[i];
            (least.max(theirs[i] - after[i]), most.min(theirs[i] - before[i]))
        });
    }
    Ok(bounds)
}
