//! A move in its freeze: the processes run nowhere, and their state is captured.
//!
//! Meanwhile the packets of their sockets are held, and address spaces with pages on other nodes are withdrawn from the
//! pager. If the move is aborted, [`FrozenMove::thaw`] undoes all of this and lets the processes continue.

use crate::asker::Asker;
use crate::parts::{self, Captured, Outlook, Stopped};
use crate::payload::{self, Frozen as FrozenPayload, FrozenProcess, MemberChanges, PreCopied, Prepared};
use crate::preflight::{Outsiders, Purpose, Scope};
use crate::records::Left;
use crate::source::held::Held;
use crate::source::prepared::{Context, PreparedMove, head_of, too_large, unsent, write_plan};
use dunlin_checkpoint::capture::Source;
use dunlin_checkpoint::capture::freeze::Frozen;
use dunlin_checkpoint::capture::{Run, demanded};
use dunlin_process::confinement::no_keeper;
use dunlin_process::error::CaptureError;
use dunlin_process::files::FileId;
use dunlin_process::image::{Essence, Plan};
use dunlin_process::memory::runs::without;
use dunlin_process::steps;
use dunlin_process::surroundings::{Namespace, Surroundings};
use dunlin_proto::control::MoveMode;
use dunlin_proto::relocation::Member;
use dunlin_tasks::surrogates::registry::HiddenKind;
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::time::Duration;

/// A move in its freeze.
pub(crate) struct FrozenMove {
    pub(crate) prepared: PreparedMove,
    pub(crate) held: Held,
    /// Has the outsiders of the capture. Ending them takes long, so that is done after the freeze.
    spent: Option<Box<dyn Namespace>>,
    /// The captured state, until it is sent.
    pub(super) captured: Captured,
    /// The plans of the latecomers. The capture changes those of their sources.
    latecomers: Vec<(Prepared<()>, Plan)>,
}

impl FrozenMove {
    /// Takes over a prepared move. This stops nothing.
    pub(crate) fn new(mut prepared: PreparedMove, context: &Context) -> FrozenMove {
        let mut held = Held::new(context.mover.clone(), context.plan, std::mem::take(&mut prepared.parts));
        held.images = std::mem::take(&mut prepared.images);
        FrozenMove {
            prepared,
            held,
            spent: None,
            captured: Default::default(),
            latecomers: Vec::new(),
        }
    }

    /// Stops the processes, captures their state and parks them. After an error, the caller must [thaw](Self::thaw)
    /// them.
    pub(crate) fn freeze(&mut self, context: &Context) -> Result<(Vec<Member>, Vec<u8>), CaptureError> {
        self.prepared.process_set.forget_ended();
        // Look up as much as possible before the processes are stopped.
        let (mover, process_set) = (&context.mover, &self.prepared.process_set);
        let outlook = Outlook {
            examined: process_set.examined().collect(),
            file_root: process_set.file_root.as_ref(),
            are_running: !process_set.is_stopped_first,
            is_complete: &|| process_set.is_complete(),
        };
        let mut wanted = 0;
        for part in &mut self.held.parts {
            wanted += part.prepare(&outlook)?;
        }
        let budget = dunlin_sys::open_files::left().saturating_sub(wanted) / 2;
        Source::open_infos(&mut self.prepared.process_set.running, budget);
        let identify = |fd: std::os::fd::BorrowedFd<'_>| mover.streams.identify(fd);
        let file_root = self.prepared.process_set.file_root.clone();
        let mut scope = Scope {
            purpose: Purpose::Move(self.prepared.process_set.asker),
            file_root: file_root.as_deref(),
            has_latecomers: self.prepared.process_set.is_open(),
            outsiders: Outsiders::default(),
            lister: Default::default(),
            suspects: Default::default(),
        };
        if context.request.mode != MoveMode::Demand {
            self.prepared.process_set.await_large_forks()?;
        }
        let mut around = self.prepared.process_set.between_children(|| {
            let around = mover
                .preflight
                .surroundings(&identify, &self.prepared.process_set.members, &scope);
            around.look();
            around
        });
        Source::await_readers(&self.prepared.process_set.running);
        let mut obstacles = mover.preflight.unheard_groups(&self.prepared.process_set.members);
        for (pid, _) in &self.prepared.process_set.members {
            obstacles.extend(around.shared_objects(*pid)?);
            obstacles.extend(around.memory_reader(*pid));
        }
        if !obstacles.is_empty() {
            return Err(CaptureError::Obstacles(obstacles));
        }
        let process_set = &mut self.prepared.process_set;
        if !process_set.is_open() {
            process_set.met.begin();
        }
        Source::expect_freeze(&mut process_set.running);
        process_set.hold(&mut self.held.parts)?;
        process_set.stop()?;
        if process_set.is_open() {
            self.admit_latecomers(context, &scope.outsiders)?;
            let members = &self.prepared.process_set.members;
            if BTreeSet::from_iter(&around.moving) != members.iter().map(|(_, host)| host).collect() {
                scope.has_latecomers = false;
                around = mover.preflight.surroundings(&identify, members, &scope);
            }
            steps::mark("latecomers");
        }
        let process_set = &mut self.prepared.process_set;
        self.held
            .parts
            .iter_mut()
            .try_for_each(|part| part.freeze(&process_set.stopped))?;
        let others = process_set.other_children();
        mover
            .relatives
            .pass_on_for(&others)
            .map_err(|error| CaptureError::Kernel {
                what: "passing on what it did to its children",
                source: error.into(),
            })?;
        if !process_set.is_tree {
            // A child that was forked since the plan stays on this node, with everything that it shares.
            others.iter().for_each(|child| around.meet(*child));
        }
        if !process_set.is_keeperless && process_set.lacks_tasks() {
            return Err(CaptureError::Changed("it has come near its limit of tasks"));
        }
        steps::mark("new children");
        let (members, mut processes) = self.capture_all(context, &around)?;
        // A member may have executed a set-user-ID program since it was examined.
        let essences = processes.iter().map(|process| &process.essence);
        let users = essences.map(|essence| (essence.lineage.pid, essence.traits.uids));
        let permitted = self.prepared.process_set.asker.permit_users(users);
        permitted.map_err(CaptureError::Obstacles)?;
        let (essences, all) = (processes.iter().map(|it| &it.essence), &self.prepared.process_set);
        mover.preflight.check_death_signals(essences, &all.members)?;
        let stopped = Stopped {
            processes: &self.prepared.process_set.stopped,
            around: &around,
            in_flight: self.prepared.process_set.met.in_flight(),
        };
        for part in &mut self.held.parts {
            part.captured(&stopped, &mut processes)?;
        }
        self.place_shared(context, &mut processes)?;
        steps::mark("shared memory");
        let stopped = &mut self.prepared.process_set.stopped;
        stopped.iter_mut().try_for_each(Frozen::park)?;
        steps::mark("parking");
        self.captured.processes = processes;
        for part in &mut self.held.parts {
            part.parked(stopped, &mut self.captured)?;
        }
        let payload = payload::encode(&FrozenPayload {
            sockets: self.captured.sockets.len() as u32,
            has_network: self.captured.network.is_some(),
            has_changes: self.has_changes(),
        });
        self.spent = Some(around.into_namespace());
        Ok((members, payload))
    }

    /// Stops the latecomers of a tree, and gives each a plan and an image. Withdraws the images of the processes that are gone.
    fn admit_latecomers(&mut self, context: &Context, outsiders: &Outsiders) -> Result<(), CaptureError> {
        let mover = &context.mover;
        let process_set = &mut self.prepared.process_set;
        let machine = self.prepared.machine.as_ref().ok_or(CaptureError::Forked)?;
        let there = (context.plan.destination, machine);
        let count = process_set.admit_latecomers(&mut self.held.parts, there, outsiders)?;
        process_set.met.begin();
        let gone = process_set.gone.iter();
        let images = BTreeMap::from_iter(gone.filter_map(|pid| self.held.images.remove_entry(pid)));
        mover.keepers.withdraw_images(context.plan.move_id, &images);
        if count == 0 {
            return Ok(());
        }
        let first = process_set.stopped.len() - count;
        let (planned, late) = process_set.stopped.split_at_mut(first);
        let planned = planned.iter().map(|frozen| &frozen.source).collect();
        Source::plan_pages(planned, late.iter_mut().map(|frozen| &mut frozen.source));
        for Frozen { source, .. } in late {
            let image = context.new_image();
            context.serve(source, image, Vec::new())?;
            self.held.images.insert(source.pid, image);
            let file_pages = std::mem::take(&mut source.plan.file_pages);
            let plan = Plan {
                file_pages,
                ..source.plan.clone()
            };
            self.latecomers.push((head_of(source, image, &mover.tasks.nest)?, plan));
        }
        Ok(())
    }

    fn has_changes(&self) -> bool {
        !self.latecomers.is_empty() || !self.prepared.process_set.gone.is_empty()
    }

    fn capture_all(
        &mut self,
        context: &Context,
        around: &Surroundings<'_>,
    ) -> Result<(Vec<Member>, Vec<FrozenProcess>), CaptureError> {
        let mut stopped = std::mem::take(&mut self.prepared.process_set.stopped);
        let (mut parts, mut members) = (std::mem::take(&mut self.held.parts), Vec::new());
        let processes = parts::capture(&mut parts, &mut stopped, &mut |stopped| {
            let mut processes = Vec::new();
            Frozen::rule_out_guards(stopped, || {
                context.mover.tasks.nest.since_guard_pages().unwrap_or_default()
            });
            let essences = Frozen::essences(stopped, around, &mut self.prepared.process_set.met)?;
            for (frozen, (essence, stale)) in stopped.iter_mut().zip(essences) {
                let (member, process) = self.capture(context, frozen, essence, stale)?;
                members.push(member);
                processes.push(process);
            }
            Ok(processes)
        });
        (self.held.parts, self.prepared.process_set.stopped) = (parts, stopped);
        Ok((members, processes?))
    }

    fn capture(
        &mut self,
        context: &Context,
        frozen: &mut Frozen,
        mut essence: Essence,
        stale: Option<Vec<Run>>,
    ) -> Result<(Member, FrozenProcess), CaptureError> {
        let (pid, mover) = (frozen.source.pid, &context.mover);
        let process_set = &mut self.prepared.process_set;
        if no_keeper(&essence.traits, &essence.seccomp, process_set.members.len()).is_some() {
            process_set.unkept.insert(pid);
        }
        let is_stored = matches!(process_set.asker, Asker::Sleep { .. } | Asker::Checkpoint);
        let all_first = !is_stored && (context.request.mode == MoveMode::Precopy || process_set.lacks_keeper(pid));
        essence
            .lineage
            .children
            .retain(|child| mover.tasks.hidden.kind(child.pid) != Some(HiddenKind::Keeper));
        let arrival = mover.arrivals.get(pid);
        let mut map = None;
        let mut images = Vec::new();
        if let Some(Ok(withdrawn)) = mover
            .arrivals
            .space_of(pid, frozen.source.host)
            .map(|space| space.withdraw())
        {
            map = Some(withdrawn.map.to_image());
            images = arrival
                .iter()
                .flat_map(|it| &it.images)
                .map(|(image, by)| (*image, *by))
                .collect();
            self.held.withdrawn.insert(pid, withdrawn);
        }
        let mut ahead = stale.map(|stale| PreCopied {
            stale,
            edits: frozen.source.take_edits(),
        });
        if let Some(image) = self.held.images.get(&pid).copied() {
            let regions = demanded(&frozen.source.plan);
            self.held.regions.insert(pid, regions.clone());
            let withheld = mover.tasks.images.freeze(image, regions.clone());
            if let Some(ahead) = ahead.as_mut().filter(|_| !withheld.is_empty()) {
                // The destination has zeros or an earlier version of these pages, whether they were written or not.
                let clean = without(&without(&regions, &ahead.stale), &withheld);
                ahead.stale = without(&regions, &clean);
                // An edit would be applied to that content, and make its page count as clean.
                ahead.edits.clear();
            }
        }
        let mut ids = frozen.tids();
        ids.retain(|tid| *tid != pid);
        ids.extend(
            [essence.lineage.pgid, essence.lineage.sid]
                .into_iter()
                .filter(|id| *id != pid && id.0 > 100),
        );
        // A zombie keeps its PID in use.
        let ended = essence.lineage.children.iter().filter(|child| child.ended.is_some());
        ids.extend(ended.map(|child| child.pid));
        ids.sort_unstable();
        ids.dedup();
        let left_by = images.iter().map(|(_, by)| *by).collect();
        let member = mover.tasks.home.table(|table| table.member(pid, ids, left_by));
        let digest = match context.request.verify {
            true => Some(frozen.digest(&essence)?),
            false => None,
        };
        let inner_init = essence.lineage.inner.is_init(pid).then_some(frozen.source.host);
        let process = FrozenProcess {
            pid_settings: inner_init.map(|host| mover.tasks.nest.pid_settings(host)).transpose()?,
            essence,
            map,
            digest,
            images,
            shared: Vec::new(),
            tmpfs_changes: Default::default(),
            last_applied: self.prepared.process_set.take_last_applied(pid),
            ahead,
            all_first,
        };
        Ok((member, process))
    }

    /// Sends the captured state, which a message has announced. Returns its size in bytes.
    pub(crate) fn send_captured(&mut self, verifies: bool) -> Result<u64, CaptureError> {
        /// The destination reads everything before it does anything else.
        const PATIENCE: Duration = Duration::from_secs(10);
        let Captured {
            processes,
            sockets,
            network,
        } = std::mem::take(&mut self.captured);
        let Some(mut state) = self.prepared.state.take() else {
            return Ok(0);
        };
        let mut bytes = 0;
        state.set_patience(PATIENCE).map_err(unsent)?;
        if self.has_changes() {
            let changes = MemberChanges {
                gone: self.prepared.process_set.gone.clone(),
                latecomers: self.latecomers.len() as u32,
            };
            bytes += state.write(&changes).map_err(unsent)?;
        }
        for (head, mut plan) in self.latecomers.drain(..) {
            bytes += write_plan(&mut state, head, &mut plan)?;
        }
        for process in processes {
            let pid = process.essence.lineage.pid;
            bytes += state.write(&process).map_err(|error| too_large(pid, error))?;
        }
        for socket in sockets {
            bytes += state.write(&socket).map_err(unsent)?;
        }
        if let Some(network) = network {
            bytes += state.write(&network).map_err(unsent)?;
        }
        state.flush().map_err(unsent)?;
        // Keep the connection, to know later whether everything was received.
        self.prepared.state = Some(state);
        steps::mark("sending the essence");
        self.held
            .parts
            .iter_mut()
            .try_for_each(|part| part.recorded(verifies))?;
        Ok(bytes as u64)
    }

    /// Whether the processes wait at the destination for something that a part does here after the commit.
    pub(crate) fn is_awaited(&self) -> bool {
        let stopped = &self.prepared.process_set.stopped;
        self.held.parts.iter().any(|part| part.is_awaited(stopped))
    }

    /// The records of the processes for a later daemon.
    pub(crate) fn parked(&self) -> Vec<Left> {
        let stopped = self.prepared.process_set.stopped.iter();
        stopped.map(|frozen| self.parked_as(frozen)).collect()
    }

    pub(crate) fn parked_as(&self, frozen: &Frozen) -> Left {
        let pid = frozen.source.pid;
        Left {
            pid,
            host: frozen.source.host,
            arena: frozen.source.arena().ok(),
            image: self.held.images.get(&pid).copied(),
            regions: self.held.regions.get(&pid).cloned().unwrap_or_default(),
            shared: self.held.shared.get(&pid).cloned().unwrap_or_default(),
            names: self.names_to_remove(frozen),
            rights: Some(frozen.source.plan.image.traits.rights()),
            segments: frozen
                .source
                .plan
                .image
                .segments_of_nest()
                .map(|segment| segment.id)
                .collect(),
            pending: frozen.pending().to_vec(),
            locks: Some(frozen.source.plan.image.files.locks_to_hand_over()),
            adjusted: frozen.adjusted.clone(),
            is_keeperless: self.prepared.process_set.lacks_keeper(pid),
        }
    }

    /// The names in a volume that leaves are those of its old copy.
    fn names_to_remove(&self, frozen: &Frozen) -> Vec<(Vec<u8>, FileId)> {
        let mut names = frozen.source.plan.image.files.names();
        let tops = Vec::from_iter(
            frozen
                .source
                .plan
                .copied
                .iter()
                .filter_map(|id| self.held.mover.preflight.volumes.path_of(*id)),
        );
        names.retain(|(path, _)| {
            !tops
                .iter()
                .any(|top| Path::new(OsStr::from_bytes(path)).starts_with(top))
        });
        names
    }

    /// Undoes the freeze, and lets the processes continue here.
    pub(crate) fn thaw(mut self) {
        self.held.abort(|| self.prepared.process_set.release());
        self.prepared.process_set.release_signals();
    }
}
