//! Finds the obstacles of a move without moving anything: for `dunlin can-move`, and before each move.

use crate::asker::Asker;
use crate::attempts::Attempts;
use crate::machine::{GetMachine, hidden_features};
use crate::outcome::MoveOutcome;
use crate::preflight::Preflight;
use crate::preflight::discovery::{Purpose, Scope};
use crate::requests::Examine;
use dunlin_checkpoint::capture::Source;
use dunlin_peers::failure::{failure, unreachable};
use dunlin_peers::patience::Patience;
use dunlin_process::descriptors::DescriptionKind;
use dunlin_process::descriptors::met::Met;
use dunlin_process::error::CaptureError;
use dunlin_process::files::Replaced;
use dunlin_process::hint;
use dunlin_process::image::Plan as ProcessPlan;
use dunlin_process::machine::Machine;
use dunlin_process::suspects::Suspects;
use dunlin_proto::control::{Failure, FailureKind, Obstacle};
use dunlin_proto::ids::{MoveId, Pid, Slot};
use dunlin_proto::relocation::Reason;
use dunlin_storage::volumes::VolumeUser;
use dunlin_sys::mutex::lock;
use dunlin_tasks::EXAMINATION;
use dunlin_tasks::processes::quotas;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

/// What a user should know of a move that is possible.
type Notes = BTreeSet<&'static str>;

const KEEPS_CODE: &str = "the destination has other versions of its code; it keeps the old ones until its next start";

/// What an examination finds beside obstacles.
#[derive(Default)]
struct Findings {
    notes: Notes,
    /// The files that the plans carry, and those that the next ones can.
    replaced: Replaced,
    suspects: Suspects,
}

impl Preflight {
    /// The obstacles for a move of a process here, or of its tree. With `to`, those of that destination are included.
    /// Waits until no one else examines or moves the process. If an obstacle may pass, it examines the process again,
    /// as a move does.
    ///
    /// `notes` gets what a user should know about the pipes, the sockets and the machines.
    pub fn examine_here(
        self: &Arc<Self>,
        pid: Pid,
        to: Option<Slot>,
        tree: bool,
        asker: Asker,
        notes: &mut Notes,
    ) -> std::io::Result<Result<Vec<Obstacle>, Failure>> {
        let tree = tree || self.needs_tree(pid);
        let mut attempts = Attempts::to_examine(tree);
        let mut replaced = Replaced::new();
        let mut suspects = Suspects::default();
        loop {
            let preflight = self.clone();
            let known = replaced.len();
            let mut found = Findings {
                replaced,
                suspects: suspects.clone(),
                ..Findings::default()
            };
            // Use a new thread, because ptrace(2) binds a process to a thread.
            let thread = std::thread::Builder::new()
                .name(format!("examine-{pid}"))
                .spawn(move || (preflight.examine_once(pid, to, tree, asker, &mut found), found))?;
            let examined = thread.join();
            let (examined, found) = examined.map_err(|_| std::io::Error::other("the examination did not end well"))?;
            *notes = found.notes;
            notes.extend((known > 0).then_some(KEEPS_CODE));
            replaced = found.replaced;
            if tree {
                suspects = suspects.for_next_look();
            }
            if attempts.carries(replaced.len() > known) {
                continue;
            }
            let outcome = examined.err().unwrap_or(MoveOutcome::Moved(Vec::new()));
            match (attempts.next(&outcome), outcome) {
                (Some(pause), _) => std::thread::sleep(pause),
                (None, MoveOutcome::Refused(obstacles)) => return Ok(Ok(hint::fit(obstacles, tree))),
                (None, MoveOutcome::Failed(failure)) => return Ok(Err(failure)),
                (None, MoveOutcome::Moved(_)) => return Ok(Ok(Vec::new())),
            }
        }
    }

    /// Examines the processes once. Fails unless they could move.
    fn examine_once(
        &self,
        pid: Pid,
        to: Option<Slot>,
        tree: bool,
        asker: Asker,
        found: &mut Findings,
    ) -> Result<(), MoveOutcome> {
        let _patience = Patience::lasting();
        let mut process_set = self.process_set(pid, tree, asker)?;
        self.has_room_for(&process_set)?;
        let may_split = asker.may_split();
        if may_split {
            self.memory_to_share(&process_set, tree)?;
        }
        let id = MoveId {
            source: self.here,
            nonce: EXAMINATION,
        };
        self.reserve_party(&process_set, id)?;
        let reserved = process_set.clone();
        let examined = self.examine_party(&mut process_set, to, (asker, tree), found);
        lock(&self.tasks.busy).retain(|pid, by| *by != id || !reserved.iter().any(|(member, _)| member == pid));
        examined
    }

    fn examine_party(
        &self,
        process_set: &mut Vec<(Pid, i32)>,
        to: Option<Slot>,
        terms @ (asker, is_tree): (Asker, bool),
        Findings {
            notes,
            replaced,
            suspects,
        }: &mut Findings,
    ) -> Result<(), MoveOutcome> {
        let root = self.files.root_of(process_set, asker, replaced);
        let scope = Scope {
            purpose: Purpose::Examine(asker),
            file_root: root.as_ref(),
            has_latecomers: is_tree,
            outsiders: Default::default(),
            lister: Default::default(),
            suspects: suspects.clone(),
        };
        let mut sources = self.prepare_sources(process_set, 0, &mut Met::default(), &scope)?;
        let plans = sources.iter().map(|source| &source.plan);
        for description in plans.flat_map(|plan| &plan.image.files.descriptions) {
            if let DescriptionKind::Relayed(relayed) = &description.kind {
                notes.insert(relayed.note());
            } else if let DescriptionKind::Queue(_) = description.kind {
                notes.insert(dunlin_process::descriptors::mqueue::NOTE);
            } else if let DescriptionKind::Fifo(pipe) = &description.kind {
                notes.extend(pipe.note());
            } else if let DescriptionKind::Inotify(instance) = &description.kind {
                notes.extend(instance.note());
            }
        }
        let obstacles = match to {
            Some(to) => self.machine_of(to).and_then(|machine| {
                self.examine_there(
                    &mut Vec::from_iter(&mut sources),
                    terms,
                    (to, &machine),
                    notes,
                    replaced,
                )
            }),
            None => self
                .own_files
                .examine(&Vec::from_iter(&sources), terms, None)
                .map(|it| it.obstacles),
        };
        sources.into_iter().for_each(Source::abandon);
        MoveOutcome::refuse(obstacles?)
    }

    /// Fails with the obstacles that the destination of a move shows. Otherwise the processes are ready for its machine.
    /// `terms` tell who asks, and whether the move is of a tree. `replaced` gets the files that the next attempt can carry.
    /// Returns that machine.
    pub(crate) fn examine_move(
        &self,
        mut sources: Vec<&mut Source>,
        terms: (Asker, bool),
        to: Slot,
        replaced: &mut Replaced,
    ) -> Result<Machine, MoveOutcome> {
        let machine = self.machine_of(to)?;
        MoveOutcome::refuse(self.examine_there(&mut sources, terms, (to, &machine), &mut Notes::new(), replaced)?)?;
        self.adapt(&sources)?;
        Ok(machine)
    }

    /// The same for the latecomers of a tree. The destination finds the obstacles of their files when it opens those.
    pub(crate) fn examine_latecomers(
        &self,
        mut sources: Vec<&mut Source>,
        there: (Slot, &Machine),
    ) -> Result<(), MoveOutcome> {
        MoveOutcome::refuse(self.aim(&mut sources, there, &mut Notes::new())?)?;
        self.adapt(&sources)
    }

    fn machine_of(&self, node: Slot) -> Result<Machine, Failure> {
        let machine = self.tasks.peers.ask(node, &GetMachine);
        machine.map_err(|error| unreachable(&error))
    }

    fn aim(
        &self,
        sources: &mut [&mut Source],
        (to, machine): (Slot, &Machine),
        notes: &mut Notes,
    ) -> Result<Vec<Obstacle>, Failure> {
        let hidden = hidden_features(&self.tasks.config);
        let plans = Vec::from_iter(sources.iter().map(|source| &source.plan));
        let mut all = self.path_obstacles(&plans, to);
        for source in sources.iter_mut() {
            let aimed = source.unless_ended(|source| source.aim(machine, (&hidden, self.tasks.nest.init_pid()), notes));
            all.extend(aimed.map_err(|error| not_examined(source.pid, error))?);
            all.extend(source.sleeps_in_handler());
        }
        Ok(all)
    }

    fn adapt(&self, sources: &[&mut Source]) -> Result<(), MoveOutcome> {
        // Their keepers may be below the surrogates that the destination has to end.
        for source in sources.iter().filter(|source| source.plan.image.lineage.needs_new_task) {
            self.await_images(
                source.pid,
                "a confined program needs all its pages before it moves again",
                "",
            )?;
        }
        // Only this node would notice that a page cannot be read.
        for source in sources
            .iter()
            .filter(|source| self.arrivals.reads_checkpoint(source.pid))
        {
            self.await_images(source.pid, "a woken program needs all its pages before it moves", "")?;
        }
        for source in sources.iter().filter(|source| source.is_aimed_at_unlike()) {
            self.await_pages(
                (source.pid, source.host),
                "before it goes to an unlike machine, it needs all its pages",
                "",
            )?;
            source.adapt().map_err(|error| not_examined(source.pid, error))?;
        }
        Ok(())
    }

    /// Brings the image of a container to the node to which it is about to move.
    pub(crate) fn send_image(&self, pid: Pid, to: Slot, asker: Asker) {
        if self.volumes.container_of(pid).is_some() && self.process_set(pid, false, asker).is_ok() {
            self.volumes.send_image(pid, to);
        }
    }

    /// Waits until a process has all pages of its last move. Returns `false` if some are still missing.
    pub(crate) fn has_pages_within(&self, pid: Pid, patience: Duration) -> bool {
        let space = self.arrivals.get(pid).and_then(|arrival| arrival.space);
        space.is_none_or(|space| space.wait_moved(patience))
    }

    /// Whether a process has pages in loans. Its writes cannot be tracked then.
    pub(crate) fn has_loans(&self, host: i32) -> bool {
        self.tasks.pager.space_at(host).is_some_and(|it| !it.loans().is_empty())
    }

    /// Whether the pages that a watched process lacks can follow it to another node.
    pub(super) fn is_served(&self, pid: Pid, host: i32) -> bool {
        const SEARCH_WITHIN: Duration = Duration::from_millis(200);
        if self.may_borrow(host) {
            self.tasks.pager.space_of(host, SEARCH_WITHIN);
        }
        self.arrivals.space_of(pid, host).is_some()
    }

    /// Whether the run of a process has `--borrow`.
    pub(crate) fn may_borrow(&self, host: i32) -> bool {
        let quota = self.tasks.nest.grouping_of(host).ok().and_then(|it| it.quota);
        quota.is_some_and(|it| it.limits.borrow_bytes.is_some())
    }

    /// Like [`Preflight::await_images`], and fails if the process has lent pages.
    pub(crate) fn await_pages(&self, (pid, host): (Pid, i32), why: &str, alternative: &str) -> Result<(), Failure> {
        if self.has_loans(host) {
            let message = format!("process {pid} was not moved: it has lent pages to other nodes, and {why}");
            let hint = format!("keep it on this node{alternative}");
            return Err(failure(FailureKind::Other, message, Some(&hint)));
        }
        self.await_images(pid, why, alternative)
    }

    /// Waits up to a minute for those pages. A failure tells `why` they are needed, and the user's `alternative`.
    fn await_images(&self, pid: Pid, why: &str, alternative: &str) -> Result<(), Failure> {
        if self.has_pages_within(pid, Duration::from_secs(60)) {
            return Ok(());
        }
        let message = format!("process {pid} was not moved: {why}");
        let hint = format!("wait until they have come (`pages_elsewhere` in `dunlin ps`){alternative}");
        Err(failure(FailureKind::Other, message, Some(&hint)))
    }

    /// Compares the processes with the destination's machine, and asks the destination for its obstacles.
    fn examine_there(
        &self,
        sources: &mut [&mut Source],
        terms: (Asker, bool),
        (to, machine): (Slot, &Machine),
        notes: &mut Notes,
        replaced: &mut Replaced,
    ) -> Result<Vec<Obstacle>, Failure> {
        let process_set = sources.iter().map(|source| (source.pid, source.host));
        let mut all = quotas::obstacles(&self.tasks.nest, &self.tasks.peers, process_set, to)?;
        all.extend(self.aim(sources, (to, machine), notes)?);
        let users = sources.iter().map(|source| {
            let mounted = source.plan.mounts.iter().flat_map(|it| it.volumes());
            VolumeUser {
                pid: source.pid,
                file_root: source.plan.file_root,
                runs: source.streams().into_iter().map(|(run, _)| run).collect(),
                volumes: mounted.chain(source.plan.image.volumes()).collect(),
            }
        });
        let of_volumes =
            self.volumes
                .examine(users, sources.first().map_or(&[][..], |first| &first.plan.copied), to)?;
        // Each of their files would be named too.
        if !of_volumes.is_empty() {
            return Ok([all, of_volumes].concat());
        }
        let container = sources
            .iter()
            .find(|source| self.volumes.container_of(source.pid).is_some());
        if let (Some(first), Asker::Drain { leaves_files: false }) = (container, terms.0) {
            let of_binds = crate::binds::examine(&self.tasks.peers, first, to)?;
            if !of_binds.is_empty() {
                return Ok([all, of_binds].concat());
            }
        }
        let plans: Vec<&ProcessPlan> = sources.iter().map(|source| &source.plan).collect();
        let own = self
            .own_files
            .examine(&Vec::from_iter(sources.iter().map(|it| &**it)), terms, Some(to))?;
        let examine = || {
            let mut found = self.send_to_examine(&plans, to)?;
            found.retain(|it| !own.covers(it));
            Ok(found)
        };
        let of_files = self.files.examine_with_files(&plans, to, examine)?;
        replaced.extend(self.files.find_replaced(&plans, &of_files, to)?);
        all.extend(of_files);
        all.extend(own.obstacles);
        Ok(all)
    }

    /// Each request has a few plans, so that its size and the time for the answer do not grow with the tree.
    fn send_to_examine(&self, plans: &[&ProcessPlan], to: Slot) -> Result<Vec<Obstacle>, Failure> {
        const AT_ONCE: usize = 8;
        /// The destination opens each file, on its disk or on another node. It may first have to start its file service.
        const WITHIN: Duration = Duration::from_secs(30);
        let mut named = plans.iter().map(|plan| plan.outline());
        let mut all = Vec::new();
        loop {
            let plans: Vec<ProcessPlan> = named.by_ref().take(AT_ONCE).collect();
            if plans.is_empty() {
                return Ok(all);
            }
            let examined = self.tasks.peers.ask_within(to, &Examine { plans }, WITHIN);
            all.extend(examined.map_err(|error| unreachable(&error))?);
        }
    }
}

fn not_examined(pid: Pid, error: CaptureError) -> Failure {
    let message = format!("process {pid} cannot be compared with the destination's machine: {error}");
    Failure {
        is_passing: Reason::from(error).is_passing,
        ..failure(FailureKind::MoveFailed, message, None)
    }
}
