//! A move in its freeze: the processes run nowhere, and their state is captured.
//!
//! Meanwhile the packets of their sockets are held, and address spaces with pages on other nodes are withdrawn from the
//! pager. If the move is aborted, [`FrozenMove::thaw`] undoes all of this and lets the processes continue.

use crate::moves::payload::{self, Ahead, Frozen as FrozenPayload, FrozenProcess};
use crate::moves::records::Left;
use crate::moves::source::discovery::{Purpose, owner, sockets_of};
use crate::moves::source::held::Held;
use crate::moves::source::party::Party;
use crate::moves::source::prepared::{Context, PreparedMove, too_large, unsent};
use crate::network::sockets::error::LeaveError;
use crate::network::sockets::leaving::{EarlyLook, Leaving, Owner, Sealed};
use crate::surrogates::registry::HiddenKind;
use dunlin_process::caches::{Holding, WriteBack};
use dunlin_process::capture::demanded;
use dunlin_process::capture::freeze::Frozen;
use dunlin_process::confinement::no_keeper;
use dunlin_process::descriptors::socket::FrozenSocket;
use dunlin_process::error::CaptureError;
use dunlin_process::memory::system_v::attached;
use dunlin_process::steps;
use dunlin_process::surroundings::{Namespace, Surroundings};
use dunlin_proto::control::{MoveMode, Obstacle};
use dunlin_proto::ids::Pid;
use dunlin_proto::relocation::Member;
use std::collections::BTreeMap;
use std::time::Duration;

/// A move in its freeze.
pub(crate) struct FrozenMove {
    pub(crate) prepared: PreparedMove,
    pub(crate) held: Held,
    /// Has the outsiders of the capture. Ending them takes long, so that is done after the freeze.
    spent: Option<Box<dyn Namespace>>,
    /// The captured state, until it is sent.
    captured: (Vec<FrozenProcess>, Vec<FrozenSocket>),
}

fn holdings(party: &Party) -> Vec<Holding<'_>> {
    let each = party.examined();
    each.map(|source| Holding::of(source.host, &source.plan.image))
        .collect()
}

impl FrozenMove {
    /// Takes over a prepared move. This stops nothing.
    pub(crate) fn new(mut prepared: PreparedMove, context: &Context) -> FrozenMove {
        let mut held = Held::new(context.mover.clone(), context.plan, Leaving::default());
        held.images = std::mem::take(&mut prepared.images);
        FrozenMove {
            prepared,
            held,
            spent: None,
            captured: Default::default(),
        }
    }

    /// Stops the processes, captures their state and parks them. After an error, the caller must [thaw](Self::thaw)
    /// them.
    pub(crate) fn freeze(&mut self, context: &Context) -> Result<(Vec<Member>, Vec<u8>), CaptureError> {
        // Look up as much as possible before the processes are stopped.
        let (mover, by, party) = (&context.mover, context.plan.move_id, &self.prepared.party);
        let refused = |obstacle: Box<Obstacle>| CaptureError::Obstacles(vec![*obstacle]);
        let write_back = WriteBack::begin(mover.nest.root(), &holdings(party)).map_err(refused)?;
        let planned = party.examined().flat_map(|source| {
            let each = sockets_of(source);
            each.map(|(key, number, _, socket)| (key, source.pid, source.host, number, socket.clone()))
        });
        let planned: Vec<_> = planned.collect();
        if planned.iter().any(|(.., socket)| socket.listening) {
            mover.edge.load_porter();
        }
        let sealed = match mover.nest.cgroup().filter(|_| !party.is_stopped_first) {
            // A new child may have the sockets, too.
            Some(cgroup) => Sealed::new(cgroup, &planned, || party.refuse_newcomers().is_ok()),
            None => Sealed::default(),
        };
        // The freeze needs a copy of each socket.
        let mut budget = dunlin_sys::open_files::left().saturating_sub(planned.len()) / 2;
        for source in &mut self.prepared.party.running {
            source.open_infos(&mut budget);
        }
        let identify = |fd: std::os::fd::BorrowedFd<'_>| mover.streams.identify(fd);
        let may_split = self.prepared.party.asker.may_split();
        let around = mover.surroundings(&identify, &self.prepared.party.members, Purpose::Move { may_split });
        around.look();
        let mut obstacles = Vec::new();
        for (pid, _) in &self.prepared.party.members {
            obstacles.extend(around.shared_objects(*pid)?);
        }
        if !obstacles.is_empty() {
            return Err(CaptureError::Obstacles(obstacles));
        }
        let party = &mut self.prepared.party;
        party.met.begin();
        if !party.is_stopped_first {
            party.hold_input()?;
            self.held.sockets.hold_ports(&mover.edge, by, &planned)?;
        }
        let held = planned.iter().map(|(key, .., socket)| (*key, socket.clone()));
        self.held
            .sockets
            .hold(&mover.edge, by, held)
            .map_err(LeaveError::from)?;
        party.stop()?;
        let mut mappings = party
            .stopped
            .iter()
            .flat_map(|frozen| &frozen.source.plan.image.space.mappings);
        if mappings.any(|mapping| mapping.kind.segment().is_some()) {
            mover.segments.release_writes()?;
        }
        let parents = party.stopped.iter().map(|frozen| frozen.source.host);
        mover
            .relatives
            .pass_on_for(parents)
            .map_err(|error| CaptureError::Kernel {
                what: "passing on what it did to its children",
                source: error.into(),
            })?;
        // Do this for all processes before any is captured: a child that was forked since the plan shares descriptions
        // with the others.
        match party.is_tree {
            true => party.refuse_newcomers()?,
            false => party.stopped.iter().try_for_each(|frozen| frozen.introduce(&around))?,
        }
        let early = EarlyLook::at(&mover.edge, &planned, &sealed);
        let captured = std::thread::scope(|scope| {
            let other = (!planned.is_empty()).then(|| scope.spawn(|| early.help()));
            let captured = self.capture_all(context, &around);
            early.help();
            if let Some(Err(panic)) = other.map(std::thread::ScopedJoinHandle::join) {
                std::panic::resume_unwind(panic);
            }
            captured
        });
        let early = early.end();
        // The seals would slow down the calls that follow.
        drop(sealed);
        let (members, mut processes) = captured?;
        // A member may have executed a set-user-ID program since it was examined.
        let essences = processes.iter().map(|process| &process.essence);
        let users = essences.map(|essence| (essence.lineage.pid, essence.traits.uids));
        let permitted = self.prepared.party.asker.permit_users(users);
        permitted.map_err(CaptureError::Obstacles)?;
        steps::mark("image and member");
        let written = write_back.finish(mover.nest.root(), &holdings(&self.prepared.party));
        written.map_err(refused)?;
        steps::mark("writing files back");
        self.place_shared(context, &mut processes)?;
        steps::mark("shared memory");
        let stopped = &mut self.prepared.party.stopped;
        stopped.iter_mut().try_for_each(Frozen::park)?;
        steps::mark("parking");
        // The processes are parked, so they wait even if this daemon dies.
        let owners: Vec<Owner<'_>> = stopped.iter().map(|frozen| owner(&frozen.source)).collect();
        let sockets = match owners.iter().all(|owner| owner.sockets().next().is_none()) {
            true => Vec::new(),
            false => self.held.sockets.capture(&mover.edge, by, &owners, early)?,
        };
        steps::mark("sockets");
        let payload = payload::encode(&FrozenPayload {
            sockets: sockets.len() as u32,
        });
        self.captured = (processes, sockets);
        self.spent = Some(around.into_namespace());
        Ok((members, payload))
    }

    fn capture_all(
        &mut self,
        context: &Context,
        around: &Surroundings<'_>,
    ) -> Result<(Vec<Member>, Vec<FrozenProcess>), CaptureError> {
        let mut stopped = std::mem::take(&mut self.prepared.party.stopped);
        let mut along: BTreeMap<Pid, bool> = stopped.iter().map(|f| (f.source.pid, f.is_stopped())).collect();
        let (mut members, mut processes) = (Vec::new(), Vec::new());
        let mut capture_each = || -> Result<(), CaptureError> {
            // Capture children first. The state of a parent says what it knows of their stops.
            for frozen in stopped.iter_mut().rev() {
                let captured = self.capture(context, frozen, around, &along);
                along.insert(frozen.source.pid, frozen.is_stopped());
                let (member, process) = captured?;
                members.push(member);
                processes.push(process);
            }
            Ok(())
        };
        let captured = capture_each();
        self.prepared.party.stopped = stopped;
        captured?;
        members.reverse();
        processes.reverse();
        Ok((members, processes))
    }

    fn capture(
        &mut self,
        context: &Context,
        frozen: &mut Frozen,
        around: &Surroundings<'_>,
        along: &BTreeMap<Pid, bool>,
    ) -> Result<(Member, FrozenProcess), CaptureError> {
        let (pid, mover) = (frozen.source.pid, &context.mover);
        for (run, stream) in frozen.source.streams() {
            mover.streams.settle(run, stream)?;
        }
        steps::mark("streams");
        let party = &mut self.prepared.party;
        let mut essence = frozen.essence(around, &mut party.met, along)?;
        // Processes that stay may share its proxies, and its memory may just have become a segment.
        let image = &frozen.source.plan.image;
        mover.relays.order_by_segments(&image.files, &image.space)?;
        // A change of its user or its filters is found by the destination.
        if !party.is_keeperless
            && essence.traits.limits != image.traits.limits
            && no_keeper(&essence.traits, &essence.seccomp, party.members.len()).is_some()
        {
            return Err(CaptureError::Changed("it has lowered its limit of processes"));
        }
        let lineage = &mut essence.lineage;
        if lineage.terminal.is_some() {
            lineage.terminal = mover.streams.terminal(pid)?;
        }
        lineage
            .children
            .retain(|child| mover.hidden.kind(child.pid) != Some(HiddenKind::Keeper));
        let arrival = mover.arrivals.get(pid);
        let mut map = None;
        let mut images = Vec::new();
        if let Some(arrival) = &arrival
            && let Some(Ok(withdrawn)) = arrival.space.as_ref().map(|space| space.withdraw())
        {
            map = Some(withdrawn.map.to_image());
            images = arrival.images.iter().map(|(image, by)| (*image, *by)).collect();
            self.held.withdrawn.insert(pid, withdrawn);
        }
        let mut ahead = None;
        if let Some(image) = self.held.images.get(&pid).copied() {
            let regions = demanded(&frozen.source.plan);
            self.held.regions.insert(pid, regions.clone());
            if frozen.source.is_sent_ahead() {
                ahead = Some(Ahead {
                    stale: frozen.source.stale(&regions)?,
                    all_first: context.request.mode == MoveMode::Precopy,
                });
            }
            mover.images.set_regions(image, regions);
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
        let member = mover.home.table(|table| table.member(pid, ids, left_by));
        let digest = match context.request.verify {
            true => Some(frozen.digest(&essence)?),
            false => None,
        };
        let process = FrozenProcess {
            essence,
            map,
            digest,
            images,
            shared: Vec::new(),
            last_applied: self.prepared.party.take_last_applied(pid),
            ahead,
        };
        Ok((member, process))
    }

    /// Sends the captured state, which a message has announced. Returns its size in bytes.
    pub(crate) fn send_captured(&mut self) -> Result<u64, CaptureError> {
        /// The destination reads everything before it does anything else.
        const PATIENCE: Duration = Duration::from_secs(10);
        let (processes, sockets) = std::mem::take(&mut self.captured);
        let Some(mut state) = self.prepared.state.take() else {
            return Ok(0);
        };
        let mut bytes = 0;
        state.set_patience(PATIENCE).map_err(unsent)?;
        for process in processes {
            let pid = process.essence.lineage.pid;
            bytes += state.write(&process).map_err(|error| too_large(pid, error))?;
        }
        for socket in sockets {
            bytes += state.write(&socket).map_err(unsent)?;
        }
        state.flush().map_err(unsent)?;
        // Keep the connection, to know later whether everything was received.
        self.prepared.state = Some(state);
        steps::mark("sending the essence");
        Ok(bytes as u64)
    }

    /// Whether something must be closed here before the processes can run at the destination. Their file locks become
    /// free only then, and the packets of their sockets are handed over only then.
    pub(crate) fn must_close(&self) -> bool {
        let mut stopped = self.prepared.party.stopped.iter();
        stopped.any(|frozen| frozen.source.has_locks() || owner(&frozen.source).sockets().next().is_some())
    }

    /// The records of the processes for a later daemon.
    pub(crate) fn parked(&self) -> Vec<Left> {
        let stopped = self.prepared.party.stopped.iter();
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
            names: frozen.source.plan.image.files.names(),
            rights: Some(frozen.source.plan.image.traits.rights()),
            segments: attached(&frozen.source.plan.image.space.mappings)
                .map(|(.., segment)| segment.id)
                .collect(),
            pending: frozen.pending().to_vec(),
            streams: frozen.source.streams(),
            is_keeperless: self.prepared.party.is_keeperless,
        }
    }

    /// Undoes the freeze, and lets the processes continue here.
    pub(crate) fn thaw(mut self) {
        self.held.abort(|_| self.prepared.party.release());
        self.prepared.party.release_input();
    }
}
