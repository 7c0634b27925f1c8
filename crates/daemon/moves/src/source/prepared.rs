//! A move before its freeze.
//!
//! The processes run, or were stopped before they were examined. The source sends their plans, and the memory that goes
//! ahead of the freeze. If the move is given up, nothing of it remains in the processes.

use crate::memory::offer::Offer;
use crate::outcome::{Report, Reporter};
use crate::parts::{SourcePart, SourceParts};
use crate::payload::{self, ForkGroup, Prepare, Prepared};
use crate::precopy::Rounds;
use crate::requests::AddOpened;
use crate::source::Mover;
use crate::source::process_set::ProcessSet;
use crate::transfer::StateWriter;
use dunlin_checkpoint::capture::{Source, demanded, forked};
use dunlin_cluster::relocation::Limits;
use dunlin_cluster::relocation::source::Plan;
use dunlin_nest::{Grouping, Nest};
use dunlin_pager::server::{NewImage, Owner};
use dunlin_process::descriptors::nameless::bulk::Bulk;
use dunlin_process::descriptors::opened;
use dunlin_process::error::CaptureError;
use dunlin_process::image::Plan as ProcessPlan;
use dunlin_process::machine::Machine;
use dunlin_proto::control::{MoveMode, MoveRequest};
use dunlin_proto::ids::{ImageId, Pid};
use dunlin_sys::random;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The parts of a move that never change.
pub(crate) struct Context {
    pub(crate) mover: Arc<Mover>,
    pub(crate) plan: Plan,
    pub(crate) request: MoveRequest,
}

impl Context {
    pub(super) fn new_image(&self) -> ImageId {
        ImageId {
            holder: self.mover.here,
            nonce: random(),
        }
    }

    /// Serves the memory of a process. The process may still run. Only `regions` can be read.
    pub(super) fn serve(&self, source: &Source, id: ImageId, regions: Vec<(u64, u64)>) -> Result<(), CaptureError> {
        let memory = source.memory()?;
        self.mover.tasks.images.register(NewImage {
            id,
            mem: memory.memory,
            pagemap: memory.pagemap,
            owner: Owner::Running(self.mover.tracer_of(self.plan.move_id)),
            regions,
            shared: Vec::new(),
            had_clients: false,
            on_unused: self.mover.on_unused(&self.plan, source.pid),
        });
        Ok(())
    }
}

/// A move before its freeze.
pub(crate) struct PreparedMove {
    pub(crate) process_set: ProcessSet,
    pub(crate) parts: SourceParts,
    /// The destination's machine, once they are aimed at it.
    pub(crate) machine: Option<Machine>,
    /// Their shared memory, if it is sent ahead.
    offer: Option<Offer>,
    /// The images as which the memory of the processes is served.
    pub(crate) images: BTreeMap<Pid, ImageId>,
    /// The connection for plans and essences.
    pub(crate) state: Option<StateWriter>,
    /// The processes whose forked memory travels once.
    fork_groups: Vec<Vec<Pid>>,
}

impl PreparedMove {
    pub(crate) fn new(process_set: ProcessSet, parts: SourceParts) -> PreparedMove {
        PreparedMove {
            process_set,
            parts,
            machine: None,
            offer: None,
            images: BTreeMap::new(),
            state: None,
            fork_groups: Vec::new(),
        }
    }

    /// Connects to the destination, and serves the memory that is sent ahead. Returns the payload that announces the
    /// plans.
    pub(crate) fn open(&mut self, context: &Context) -> Result<Vec<u8>, CaptureError> {
        let (mover, plan) = (&context.mover, &context.plan);
        self.process_set.forget_ended();
        self.process_set.follow_adoptions()?;
        // The destination gets no plans of them.
        self.process_set.gone.clear();
        let (set, sources) = (&self.process_set, Vec::from_iter(self.process_set.examined()));
        let accepted = |part: &mut Box<dyn SourcePart>| part.accepted(&sources, set.asker, set.is_tree);
        self.parts.iter_mut().try_for_each(accepted)?;
        let is_stored = plan.destination == mover.here;
        let writer = match is_stored {
            true => Ok(StateWriter::in_memory()),
            false => StateWriter::open(&mover.tasks.peers, plan.destination, plan.move_id),
        };
        let writer = self.state.insert(writer.map_err(unsent)?);
        // The state of a few threads is on its way sooner than it is packed.
        if !is_stored && self.process_set.plans().map(|it| it.image.threads.len()).sum::<usize>() > 4 {
            writer.pack();
        }
        self.images = self
            .process_set
            .examined()
            .map(|source| (source.pid, context.new_image()))
            .collect();
        if context.request.mode != MoveMode::Demand {
            self.offer = Offer::make(
                &mover.tasks,
                plan.destination,
                context.new_image(),
                &self.process_set.running,
            );
            // Track writes before the first page is served.
            let mut all = self.process_set.examined_mut();
            all.try_for_each(|source| source.unless_ended(Source::watch_writes))?;
        }
        // The destination connects to all images before the freeze.
        for source in self.process_set.examined() {
            let regions = source.is_sent_ahead().then(|| demanded(&source.plan));
            context.serve(source, self.images[&source.pid], regions.unwrap_or_default())?;
        }
        if self.process_set.stopped.is_empty() {
            self.fork_groups = forked::groups(self.process_set.running.iter());
        }
        Ok(payload::encode(&Prepare {
            processes: self.images.len() as u32,
            fork_groups: self.fork_groups.len() as u32,
        }))
    }

    /// Sends the plans, which a message has announced.
    pub(crate) fn send_plans(&mut self, nest: &Nest) -> Result<(), CaptureError> {
        /// The destination makes each process before it reads the next plan.
        const PATIENCE: Duration = Duration::from_secs(60);
        let Some(mut state) = self.state.take() else {
            return Ok(());
        };
        state.set_patience(PATIENCE).map_err(unsent)?;
        for source in self.process_set.examined() {
            state.write(&source.plan.image.lineage).map_err(unsent)?;
        }
        Source::plan_pages(Vec::new(), self.process_set.examined_mut());
        self.send_forked(nest, &mut state).map_err(unsent)?;
        for source in self.process_set.examined_mut() {
            let head = head_of(source, self.images[&source.pid], nest)?;
            write_plan(&mut state, head, &mut source.plan)?;
            // The capture has its own copy.
            source.plan.file_pages = Vec::new();
        }
        state.flush().map_err(unsent)?;
        self.state = Some(state);
        Ok(())
    }

    fn send_forked(&mut self, nest: &Nest, state: &mut StateWriter) -> std::io::Result<()> {
        let deadline = Instant::now() + Limits::default().prepare / 2;
        for source in &mut self.process_set.running {
            if let Some(pids) = self.fork_groups.iter().find(|pids| pids[0] == source.pid).cloned() {
                let grouping = grouping_of(source, nest)?;
                state.write(&ForkGroup { pids, grouping })?;
            }
        }
        for pids in &self.fork_groups {
            let plans = forked::early_plans(&self.process_set.running, pids[0]);
            let mut group = Vec::from_iter(self.process_set.running.iter_mut().filter(|it| pids.contains(&it.pid)));
            forked::send(&mut group, plans, deadline, |part| state.write(part).map(drop))?;
        }
        Ok(())
    }

    /// Whether the destination may have received the state of the frozen processes.
    pub(crate) fn is_received(&self) -> bool {
        self.state.as_ref().is_some_and(StateWriter::is_received)
    }

    /// Sends memory ahead of the freeze. Returns the number of pages of the last round, if there was one.
    pub(crate) fn send_ahead(&mut self, context: &Context, reporter: &Reporter) -> Result<Option<u64>, CaptureError> {
        self.process_set.forget_ended();
        let (request, running) = (&context.request, &mut self.process_set.running);
        if request.mode == MoveMode::Demand {
            self.send_opened(context);
            return Ok(None);
        }
        let rounds = Rounds {
            peers: &context.mover.tasks.peers,
            by: context.plan.move_id,
            to: context.plan.destination,
            is_once: request.mode == MoveMode::Hybrid && !request.is_auto,
            tell: &|pages| drop(reporter.send(Report::ahead(request.pid, pages))),
        };
        let offer = self
            .offer
            .as_mut()
            .filter(|it| it.await_round(running, rounds.tell).is_some());
        let last = rounds.run(running)?;
        if let Some(offer) = offer {
            offer.repeat(running, rounds.is_once, rounds.tell);
        }
        self.process_set.await_backlog();
        let running = &mut self.process_set.running;
        let mut ahead = running.iter_mut().filter(|source| source.is_sent_ahead());
        ahead.try_for_each(|source| source.unless_ended(Source::relist))?;
        let last = rounds.catch_up(running)?.or(last);
        self.process_set.await_large_forks()?;
        self.process_set.forget_ended();
        self.send_opened(context);
        Ok(last)
    }

    /// Has the destination open the files that are newer than the plans.
    fn send_opened(&mut self, Context { mover, plan, .. }: &Context) {
        let set = &mut self.process_set;
        let all = Vec::from_iter(set.running.iter().map(|it| (it.pid, it.host, &it.plan.image.files)));
        let send = |new| mover.tasks.peers.ask(plan.destination, &AddOpened(plan.move_id, new));
        let files = mover.files.in_root(set.file_root.as_deref());
        opened::send_opened(&all, &files, &mut set.met, |new| send(new).is_ok());
    }

    /// Gives the move up. The processes continue as if nothing had happened.
    pub(crate) fn abandon(&mut self, context: &Context) {
        context
            .mover
            .keepers
            .withdraw_images(context.plan.move_id, &self.images);
        self.parts.iter_mut().for_each(|part| part.abort());
        let was_stopped = !self.process_set.stopped.is_empty();
        self.process_set.release();
        self.parts.iter_mut().rev().for_each(|part| part.thawed());
        if was_stopped || self.process_set.is_stopped_first {
            self.process_set.release_signals();
        }
    }
}

fn grouping_of(source: &mut Source, nest: &Nest) -> std::io::Result<Grouping> {
    source.unless_ended(|source| nest.grouping_for_move(source.host))
}

/// What is sent together with the plan of a process.
pub(super) fn head_of(source: &mut Source, image: ImageId, nest: &Nest) -> Result<Prepared<()>, CaptureError> {
    Ok(Prepared {
        parts: 0,
        plan: (),
        image,
        clock_offsets_ns: source.clock_offsets(),
        ahead: source.is_sent_ahead(),
        grouping: grouping_of(source, nest)?,
        inherited: source.inherited().to_vec(),
    })
}

/// Writes a plan, and the content of its large files behind it. Returns the number of bytes.
pub(super) fn write_plan(
    state: &mut StateWriter,
    head: Prepared<()>,
    plan: &mut ProcessPlan,
) -> Result<usize, CaptureError> {
    let bulk = Bulk::take(&mut plan.image.files.nameless);
    let prepared = Prepared {
        parts: bulk.count(),
        plan: &*plan,
        image: head.image,
        clock_offsets_ns: head.clock_offsets_ns,
        ahead: head.ahead,
        grouping: head.grouping,
        inherited: head.inherited,
    };
    let pid = plan.image.lineage.pid;
    let mut bytes = state.write(&prepared).map_err(|error| too_large(pid, error))?;
    for part in bulk.parts() {
        bytes += state.write(&part).map_err(unsent)?;
    }
    bulk.put_back(&mut plan.image.files.nameless);
    Ok(bytes)
}

/// The error for a state that could not be sent.
pub(crate) fn unsent(error: std::io::Error) -> CaptureError {
    CaptureError::Kernel {
        what: "sending its state",
        source: error.into(),
    }
}

pub(crate) fn too_large(pid: Pid, error: std::io::Error) -> CaptureError {
    match error.kind() {
        std::io::ErrorKind::InvalidData => CaptureError::Kernel {
            what: "sending its state",
            source: format!("that of process {pid} is too large: {error}").into(),
        },
        _ => unsent(error),
    }
}
