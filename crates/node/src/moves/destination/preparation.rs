//! Prepares the processes of a move at the destination, while they still run at the source.
//!
//! For each process, the destination makes a blank with the right PID and parent, and gives it everything that the plan
//! names.

use crate::moves::Mover;
use crate::moves::destination::{Incoming, Target};
use crate::moves::payload::{self, Prepare, Prepared};
use crate::moves::requests::GetClocks;
use crate::surrogates::registry::HiddenKind;
use crate::surrogates::tasks::KnownRelatives;
use dunlin_cluster::relocation::Limits;
use dunlin_process::descriptors::DescriptionKind;
use dunlin_process::descriptors::nameless::bulk::FilePart;
use dunlin_process::error::RestoreError;
use dunlin_process::files::caches::Refresh;
use dunlin_process::image::Lineage;
use dunlin_process::image::space::MappingKind;
use dunlin_process::obstacle::obstacle;
use dunlin_process::restore::Blank;
use dunlin_process::tracee::clocks;
use dunlin_proto::ids::{Pid, Slot};
use dunlin_proto::relocation::{MAX_MEMBERS, Reason};
use dunlin_proto::stream::StreamKind;
use dunlin_sys::procfs::{ProcDir, memory_available};
use std::collections::BTreeSet;
use std::collections::btree_map::Entry;
use std::io;
use std::os::fd::AsFd;
use std::time::{Duration, Instant};

/// How long signals to the surrogate of an arriving process may take to reach the process.
const PASSED_ON_WITHIN: Duration = Duration::from_secs(1);

impl Incoming {
    /// Reads the plans of the processes, and prepares a blank for each.
    pub(super) fn prepare(&mut self, payload: &[u8]) -> Result<(), Reason> {
        let Prepare { processes } = payload::decode(payload)?;
        let processes = processes as usize;
        if processes == 0 || processes > MAX_MEMBERS {
            return Err(format!("a move of {processes} processes; from 1 to {MAX_MEMBERS} can be taken").into());
        }
        // Limit what is read to half of the available memory.
        let most = memory_available().unwrap_or(u64::MAX) / 2;
        let mut state = self.mover.transfers.take(self.id, most)?;
        state.set_patience(Limits::of(processes).prepare);
        let ahead = self.mover.clocks_ahead(self.id.source).map_err(|e| e.to_string())?;
        // First find or make all tasks, parents before children, while each is still a plain surrogate. Then prepare
        // what is in them.
        let mut lineages: Vec<Lineage> = Vec::new();
        for _ in 0..processes {
            lineages.push(state.read()?);
        }
        let moving: BTreeSet<Pid> = lineages.iter().map(|lineage| lineage.pid).collect();
        let mut relatives = KnownRelatives::default();
        for lineage in &mut lineages {
            lineage.children.retain(|child| !moving.contains(&child.pid));
            if let Some((run, _)) = lineage.terminal
                && !relatives.has_terminal(lineage.sid)
            {
                let terminal = self.mover.streams.open(run, StreamKind::Tty.number());
                relatives.add_terminal(lineage.sid, terminal.map_err(|e| format!("its terminal: {e}"))?);
            }
            self.make_place(lineage, &mut relatives)?;
        }
        for (index, lineage) in lineages.iter().enumerate() {
            let process: Prepared = state.read()?;
            if process.plan.image.lineage.pid != lineage.pid {
                return Err("the plans are not of the processes that were announced".into());
            }
            self.prepare_one(index, process, &ahead)?;
            let process = &self.prepared[index];
            for _ in 0..process.parts {
                let written = state.read::<FilePart>()?.write(&process.plan.image.files, &self.common);
                written.map_err(|error| format!("filling a file that travels: {error}"))?;
            }
        }
        self.state = Some(state);
        self.with_kit(|this, kit| Blank::connect(&mut this.blanks, kit))?;
        let holdings: Vec<_> = self.blanks.iter().map(Blank::holding).collect();
        let refresh = Refresh::begin(self.mover.nest.root(), &holdings);
        self.refresh = refresh.map_err(|obstacle| RestoreError::Obstacles(vec![*obstacle]))?;
        self.prepare_paging()
            .map_err(|error| format!("preparing the pager: {error}"))?;
        Ok(())
    }

    /// Finds or makes the task that will become a process.
    fn make_place(&mut self, lineage: &Lineage, relatives: &mut KnownRelatives) -> Result<(), Reason> {
        let task = self.mover.surrogates.task_for_arrival(lineage, relatives);
        let task = task.map_err(|e| family_not_made(lineage.pid, "making its entry", &e))?;
        let fenced = self.mover.nest.entangle(task.host);
        fenced.map_err(|e| format!("putting it behind the fence: {e}"))?;
        self.targets.push(Target {
            pid: lineage.pid,
            task,
            pidfd: self.mover.nest.pidfd(lineage.pid).ok().flatten(),
            comm: ProcDir::process(task.host)
                .bytes("comm")
                .unwrap_or_default()
                .trim_ascii_end()
                .to_vec(),
        });
        let mut relatives: Vec<Pid> = [lineage.ppid, lineage.pgid, lineage.sid].into();
        relatives.retain(|pid| self.mover.hidden.kind(*pid) == Some(HiddenKind::Relative));
        relatives.dedup();
        self.relatives.push(relatives);
        Ok(())
    }

    /// Prepares one process as far as possible before the freeze. `ahead` has the bounds, in nanoseconds, by which the
    /// source's clocks are ahead of ours.
    fn prepare_one(&mut self, index: usize, mut process: Prepared, ahead: &[(i64, i64); 2]) -> Result<(), Reason> {
        self.prepare_sockets(&process)?;
        let tag = self.id.to_string();
        if self.unfinished.add(&process.plan, &tag) {
            let kept = self.mover.remember_unfinished(self.id, &self.unfinished);
            kept.map_err(|error| format!("its record could not be kept: {error}"))?;
        }
        self.common.tag = tag;
        let task = self.targets[index].task;
        let offsets = [0, 1].map(|i| {
            let (least, most) = ahead[i];
            let own = process.clock_offsets_ns[i];
            (own + least, own + most)
        });
        for mapping in &process.plan.image.space.mappings {
            if let MappingKind::Segment { segment, manager, .. } = mapping.kind
                && let Entry::Vacant(place) = self.common.memories.entry(segment)
            {
                let memory = self.mover.segments.open(segment, manager);
                place.insert(memory.map_err(|error| Reason {
                    is_passing: error.kind() == io::ErrorKind::NotFound,
                    ..Reason::from(format!("its shared memory: {error}"))
                })?);
            }
        }
        let blank =
            self.with_kit(|_, kit| Blank::prepare(task.host, !task.was_surrogate, &process.plan, offsets, kit))?;
        self.blanks.push(blank);
        self.attach_segments(index)?;
        // The surrogate does not report any more. What it has reported must reach the process first, because signals
        // that are sent to the process here would overtake it.
        if task.was_surrogate {
            let pid = process.plan.image.lineage.pid;
            let passed_on = self.mover.relatives.pass_on(&[pid], Instant::now() + PASSED_ON_WITHIN);
            passed_on.map_err(|e| e.to_string())?;
        }
        // The blank has these pages now.
        process.plan.file_pages = Vec::new();
        let is_sent_ahead = process.ahead;
        self.prepared.push(process);
        match is_sent_ahead {
            true => self.fill_ahead(index),
            false => Ok(()),
        }
    }

    /// Makes the sockets of a process in the nest's network. Those that it shares with an earlier process exist
    /// already.
    fn prepare_sockets(&mut self, process: &Prepared) -> Result<(), Reason> {
        let sockets = process.plan.image.files.descriptions.iter();
        let sockets = sockets.filter_map(|description| match &description.kind {
            DescriptionKind::Socket(socket) => Some((description.key, &**socket)),
            _ => None,
        });
        let sockets: Vec<_> = sockets.collect();
        if sockets.is_empty() {
            return Ok(());
        }
        let network = self.mover.network().map_err(|e| e.to_string())?;
        self.arriving
            .prepare(&self.mover.edge, network.as_fd(), sockets.into_iter(), &mut self.common)
            .map_err(|e| e.to_string().into())
    }
}

/// Why surrogates were not made. A family that cannot be built here is an obstacle.
pub(super) fn family_not_made(pid: Pid, what: &str, error: &io::Error) -> Reason {
    if error.kind() != io::ErrorKind::Unsupported {
        return format!("{what}: {error}").into();
    }
    let why = format!("its family cannot be made at the destination: {error}");
    let hint = "try again when that relative has ended, or choose another node";
    RestoreError::Obstacles(vec![obstacle(pid, "family", format_args!("process {pid}"), why, hint)]).into()
}

impl Mover {
    /// Measures how far the monotonic clocks of a node are ahead of ours, as lower and upper bounds in nanoseconds. The
    /// other clock was read between our question and the arrival of the answer. Several questions make the bounds
    /// closer.
    fn clocks_ahead(&self, of: Slot) -> io::Result<[(i64, i64); 2]> {
        const QUESTIONS: usize = 8;
        let mut bounds = [(i64::MIN, i64::MAX); 2];
        for _ in 0..QUESTIONS {
            let before = clocks::now();
            let theirs = self.peers.ask(of, &GetClocks).map_err(io::Error::other)?;
            let after = clocks::now();
            bounds = [0, 1].map(|i| {
                let (least, most): (i64, i64) = bounds[i];
                (least.max(theirs[i] - after[i]), most.min(theirs[i] - before[i]))
            });
        }
        Ok(bounds)
    }
}
