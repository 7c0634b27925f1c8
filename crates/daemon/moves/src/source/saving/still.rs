//! A program that stands still for its checkpoint, and what is stored of it meanwhile.

use super::{Saving, Tracking, unstored};
use crate::asker::Asker;
use crate::checkpoints::content::{Earlier, FileStorer, Writers};
use crate::checkpoints::files::{NoteError, Occasion, note_all};
use crate::checkpoints::objects::Belongings;
use crate::checkpoints::pages::{ImageTaker, StoredImage, TakenImage};
use crate::checkpoints::storing::Storer;
use crate::checkpoints::{Contents, Summary};
use crate::outcome::MoveOutcome;
use crate::payload::{self, Proposal};
use crate::source::frozen::FrozenMove;
use crate::threads::MoveEvent;
use dunlin_checkpoint::capture::Source;
use dunlin_checkpoint::capture::freeze::Frozen;
use dunlin_nest::Record;
use dunlin_nest::tasks::has_ended;
use dunlin_nest::wire::record::{Author, Question};
use dunlin_peers::events::unix_ms;
use dunlin_process::descriptors::internet::is_loopback;
use dunlin_process::descriptors::socket::SocketState;
use dunlin_process::error::CaptureError;
use dunlin_process::image::Plan;
use dunlin_process::obstacle::obstacle;
use dunlin_process::steps;
use dunlin_process::tracee::clocks;
use dunlin_proto::form;
use dunlin_proto::ids::Pid;
use dunlin_proto::relocation::Member;
use dunlin_runs::NestMark;
use dunlin_sys::procfs::{ProcDir, machine};
use rustix::process::Signal;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::SocketAddr;
use std::ops::BitOr;
use std::time::{Duration, Instant};

/// How often the tracer looks whether the memory is taken.
const LOOK_EVERY: Duration = Duration::from_millis(1);

/// Processes that are captured and parked.
pub(crate) struct Still<'a> {
    saving: &'a Saving,
    frozen: &'a FrozenMove,
    members: Vec<Member>,
    /// The payloads that announce the plans and the essences.
    prepare: Vec<u8>,
    announcement: Vec<u8>,
    clocks_ns: [i64; 2],
    saved_ms: u64,
    /// The peer of a connection that a restore would reset.
    pub(crate) peer: Option<SocketAddr>,
}

/// A checkpoint that lacks only what needs its processes no more.
pub(crate) struct Stored {
    summary: Summary,
    pub(crate) contents: Contents,
    images: Vec<TakenImage>,
    state: Vec<u8>,
}

impl Stored {
    /// Writes the rest.
    pub(crate) fn write(mut self, storer: &Storer, earlier: &Earlier) -> io::Result<(Summary, Contents)> {
        let images = self.images.into_iter().map(|image| image.store(storer, earlier));
        self.contents.images = images.collect::<io::Result<_>>()?;
        self.summary.needs.resident_bytes = self.contents.images.iter().map(StoredImage::bytes).sum();
        self.contents.state = storer.stream(&self.state)?;
        self.summary.contents = storer.stream(&form::encode(&self.contents)?)?;
        Ok((self.summary, self.contents))
    }
}

impl<'a> Still<'a> {
    /// After an error, the caller must thaw them.
    pub(super) fn capture(
        saving: &'a Saving,
        frozen: &'a mut FrozenMove,
        prepare: Vec<u8>,
    ) -> Result<Still<'a>, CaptureError> {
        let runs_on = saving.asker == Asker::Checkpoint;
        let planned = BTreeSet::from_iter(frozen.prepared.process_set.plans().flat_map(named_by));
        let (members, announcement) = frozen.freeze(&saving.context)?;
        let (clocks_ns, saved_ms) = (clocks::now(), unix_ms());
        saving.keep(frozen.parked())?;
        if runs_on
            && let Some(holder) = frozen
                .prepared
                .process_set
                .stopped
                .iter()
                .find(|it| !it.adjusted.is_empty())
        {
            let (why, hint) = (
                "it holds one, and that is not rolled back",
                "try again when it has released it",
            );
            return Err(CaptureError::Obstacles(vec![obstacle(
                holder.source.pid,
                "ipc",
                "a semaphore",
                why,
                hint,
            )]));
        }
        let peer = runs_on.then(|| cut_connections(frozen)).flatten();
        frozen.send_captured(false)?;
        steps::mark("encoding the state");
        let plans = Vec::from_iter(frozen.prepared.process_set.plans());
        // A restore claims its numbers from their homes, and a wake does not.
        let kept_free = |member: &Member| match runs_on {
            true => Vec::new(),
            false => [&[member.pid][..], &member.ids].concat(),
        };
        let ids = Vec::from_iter(members.iter().map(kept_free));
        MoveOutcome::refuse(saving.context.mover.sleepless_processes(&plans, &ids, runs_on)?)?;
        // A move would be attempted again if its destination failed over a plan that is out of date. A wake could not.
        if !planned.is_subset(&plans.iter().copied().flat_map(named_by).collect()) {
            return Err(CaptureError::Changed("it has closed a file since it was examined"));
        }
        Ok(Still {
            saving,
            frozen,
            members,
            prepare,
            announcement,
            clocks_ns,
            saved_ms,
            peer,
        })
    }

    /// The processes, parents first.
    pub(crate) fn sources(&self) -> impl Iterator<Item = &Source> {
        self.frozen.prepared.process_set.examined()
    }

    /// When the first of them was stopped.
    pub(crate) fn since(&self) -> Instant {
        self.frozen
            .prepared
            .process_set
            .stopped_at()
            .unwrap_or_else(Instant::now)
    }

    /// Whether one has ended since its capture, or has got a signal that none of its timers will send again.
    pub(super) fn is_signalled(&self) -> bool {
        self.frozen.prepared.process_set.stopped.iter().any(is_signalled)
    }

    /// Takes the memory, and stores the files outside of volumes. `written` has paths that the run has changed before its last return.
    pub(crate) fn store(
        &self,
        storer: &Storer,
        (earlier, tracking): (&Earlier, &Tracking),
        occasion: Occasion<'_>,
        mut written: Vec<Vec<u8>>,
    ) -> Result<Stored, CaptureError> {
        let (mover, prepared) = (&self.saving.context.mover, &self.frozen.prepared);
        let plans = Vec::from_iter(prepared.process_set.plans());
        let seen = mover.files.in_root(prepared.process_set.file_root.as_deref());
        let writers = match occasion {
            Occasion::Sleep => Writers::default(),
            Occasion::Point(_) => Writers::of(self.sources().map(|source| source.host)),
        };
        written.extend(self.written()?);
        let file_storer = FileStorer {
            storer,
            earlier,
            writers,
        };
        let files = note_all(seen.root(), &plans, (written, occasion), &file_storer).map_err(|error| match error {
            NoteError::Capture(error) => error,
            NoteError::Disk(error) => unstored(error),
        })?;
        steps::mark("files outside volumes");
        // Processes that fall asleep wait for the disk anyway.
        let room = match occasion {
            Occasion::Sleep => 0,
            Occasion::Point(_) => machine::memory()?.1 / 2,
        };
        let taker = ImageTaker { storer, earlier, room };
        let images = self.take_memory(taker, tracking).map_err(unstored)?;
        steps::mark("memory");
        let contents = Contents {
            prepare: self.prepare.clone(),
            frozen: self.announcement.clone(),
            state: Vec::new(),
            images: Vec::new(),
            files,
            numberings: Vec::new(),
        };
        let summary = Summary {
            version: Summary::VERSION,
            id: self.saving.context.plan.move_id,
            modulus: mover.tasks.config.modulus,
            rows: self.saving.rows.clone(),
            needs: Proposal {
                pids: self.members.iter().map(|member| member.pid).collect(),
                resident_bytes: 0,
                cpu_features: payload::cpu_flags(plans.iter().copied()),
                is_trial: false,
            },
            members: self.members.clone(),
            xsave: dunlin_process::machine::xsave::here().to_vec(),
            endpoints: Vec::new(),
            wakes_at_boot: false,
            nest: NestMark::of(mover.tasks.nest.init_pid())?.number(),
            clocks_ns: self.clocks_ns,
            saved_ms: self.saved_ms,
            contents: Vec::new(),
            belongings: Vec::new(),
        };
        let state = prepared.state.as_ref().ok_or(CaptureError::Gone)?.collected().to_vec();
        Ok(Stored {
            summary,
            contents,
            images,
            state,
        })
    }

    /// Reads what the processes have in the kernel of this node, and a boot would remove.
    pub(super) fn belongings(&self) -> Result<Belongings, CaptureError> {
        let mover = &self.saving.context.mover;
        let stopped = &self.frozen.prepared.process_set.stopped;
        Belongings::capture(&mover.tasks, (&mover.ipc, mover.streams.terminals()), stopped)
    }

    /// The paths that the runs have changed.
    fn written(&self) -> io::Result<Vec<Vec<u8>>> {
        let mut paths = Vec::new();
        for row in &self.saving.rows {
            let question = Question {
                author: Author::Run(row.pid),
                users: BTreeSet::new(),
                is_urgent: false,
            };
            let written = self.saving.context.mover.tasks.nest.written(question)?;
            paths.extend(written.traces.into_iter().map(|trace| trace.path));
        }
        Ok(paths)
    }

    fn take_memory(&self, mut taker: ImageTaker<'_>, tracking: &Tracking) -> io::Result<Vec<TakenImage>> {
        let (served, ids) = (&self.saving.context.mover.tasks.images, &self.frozen.held.images);
        let mut clean = BTreeMap::from_iter(self.sources().map(|source| (source.pid, tracking.unwritten(source))));
        steps::mark("unwritten pages");
        let take = |(&pid, &id): (&Pid, _)| {
            let image = served.reader(id).ok_or(io::ErrorKind::NotFound)?;
            taker.take((id, pid), &image, clean.remove(&pid).unwrap_or_default())
        };
        std::thread::scope(|scope| {
            let thread = std::thread::Builder::new().spawn_scoped(scope, || ids.iter().map(take).collect())?;
            while !thread.is_finished() {
                if let Ok(MoveEvent::Errand(errand)) = self.saving.errands.recv_timeout(LOOK_EVERY) {
                    errand();
                }
            }
            thread.join().map_err(|_| io::Error::other("a thread has panicked"))?
        })
    }
}

/// Has the connections that leave the program come back reset, because their peers will have moved on. Returns one such peer.
fn cut_connections(frozen: &mut FrozenMove) -> Option<SocketAddr> {
    let sockets = frozen
        .prepared
        .process_set
        .plans()
        .flat_map(|plan| plan.image.files.sockets());
    let planned = BTreeMap::from_iter(sockets.map(|(key, socket)| (key, socket.remote)));
    if let Some(translations) = &mut frozen.captured.network {
        *translations = Default::default();
    }
    let mut cut = None;
    for socket in &mut frozen.captured.sockets {
        let changed = socket.changed.as_ref().map(|now| now.remote);
        let remote = changed.or(planned.get(&socket.key).copied()).flatten();
        let peer = remote.filter(|peer| !is_loopback(peer.ip()));
        (socket.portals, socket.hints) = Default::default();
        match &mut socket.state {
            SocketState::Listening { callers, .. } => callers.retain(|caller| is_loopback(caller.to.ip())),
            SocketState::Connected(_) | SocketState::Opening { .. } if peer.is_some() => {
                let (received, is_reset) = (Vec::new(), true);
                socket.state = SocketState::Over {
                    received,
                    peer,
                    is_reset,
                };
                cut = peer;
            }
            _ => {}
        }
    }
    cut
}

fn is_signalled(process: &Frozen) -> bool {
    let Ok(status) = ProcDir::process(process.source.host).status() else {
        return true;
    };
    let timers = &process.source.plan.image.signals.timers;
    let by_timers = timers.iter().map(|timer| timer.signal);
    let others = [Signal::ALARM, Signal::VTALARM, Signal::PROF, Signal::CHILD].map(Signal::as_raw);
    let known = by_timers.chain(others).chain(process.pending().iter().copied());
    let bit = |signal: i32| 1u64.unbounded_shl(signal.wrapping_sub(1).cast_unsigned());
    status.process_pending & !known.map(bit).fold(0, u64::bitor) != 0 || has_ended(process.source.host)
}

/// All that a restore makes from the plan of a process, and that could be gone by then.
fn named_by(plan: &Plan) -> impl Iterator<Item = (Vec<u8>, u64)> {
    use dunlin_process::descriptors::DescriptionKind::Socket;
    let files = plan.image.held_files().map(|file| (file.path.clone(), file.inode));
    let descriptions = plan.image.files.descriptions.iter();
    let others = descriptions.filter(|it| !matches!(it.kind, Socket(_)));
    files.chain(others.map(|it| (Vec::new(), it.key)))
}
