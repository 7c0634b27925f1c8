//! Forecasts the pause of a move, and enforces `--max-pause`.
//!
//! The pause is the freeze, and the wait for pages that follows it. Each attempt is checked before it touches the processes.
//! Only the rounds of pre-copy show how many pages are left, so it is checked again before its freeze. A freeze that outlasts
//! the limit is aborted, unless the home has committed it by then.

use super::choice::{is_large, reads_directly, wait_for};
use crate::asker::Asker;
use crate::outcome::MoveOutcome;
use crate::source::Mover;
use dunlin_peers::speed::Speed;
use dunlin_process::memory::working_set::{pages_used, private_bytes, shared_bytes};
use dunlin_process::obstacle::obstacle;
use dunlin_proto::control::{MoveMode, MoveRequest, Obstacle, PauseForecast};
use dunlin_proto::ids::{Pid, Slot};
use dunlin_sys::PAGE;
use dunlin_sys::procfs::ProcDir;
use dunlin_tasks::processes::forecast::Extent;
use std::time::Duration;

/// The kind of the obstacle.
const PAUSE: &str = "pause";
/// The plan and the preparation take about so many times as long as a freeze.
const PREPARATION: f64 = 20.0;
/// About so long it takes to compare one MiB of shared memory that went ahead, and to put it in place.
const SHARED_MIB: Duration = Duration::from_micros(1300);

/// Whether a move was refused for its pause. Another attempt or mode would not shorten that.
pub(super) fn is_too_long(outcome: &MoveOutcome) -> bool {
    matches!(outcome, MoveOutcome::Refused(all) if all.iter().any(|it| it.kind == PAUSE))
}

/// The longest freeze that a request allows, and the obstacle for one that outlasts it.
pub(super) fn outlasted(request: &MoveRequest) -> Option<(Duration, Obstacle)> {
    let limit = request.max_pause_ms?;
    let why = "the freeze has outlasted that, and was aborted";
    let hint = "give a --max-pause above that, or move it when the nodes are less busy";
    let found = obstacle(request.pid, PAUSE, format!("of at most {limit} ms"), why, hint);
    Some((Duration::from_millis(limit.into()), found))
}

pub(super) fn dirs(members: &[(Pid, i32)]) -> Vec<ProcDir> {
    members.iter().map(|(_, host)| ProcDir::process(*host)).collect()
}

fn memory_bytes(processes: &[ProcDir]) -> u64 {
    private_bytes(processes).saturating_add(shared_bytes(processes))
}

/// How long the processes would wait for their pages. The count stalls them for a moment.
fn on_demand(processes: &[ProcDir], speed: Speed) -> Duration {
    wait_for(pages_used(processes), memory_bytes(processes), speed)
}

impl Mover {
    /// The pause of a move with default options. `None` if the process is gone.
    pub fn forecast(&self, pid: Pid, to: Option<Slot>, tree: bool, asker: Asker) -> Option<PauseForecast> {
        let members = self.preflight.process_set(pid, tree, asker).ok()?;
        let processes = dirs(&members);
        let other = to.filter(|to| *to != self.here);
        let link = other.and_then(|to| Some((to, self.speeds.to(&self.tasks.peers, to)?)));
        // The plan of a drain cannot watch each of its programs.
        let watched = link.filter(|_| !matches!(asker, Asker::Drain { .. }));
        let choice = watched.and_then(|(to, _)| self.choose_mode_to(to, &members));
        let is_ahead = match &choice {
            Some(choice) => choice.mode != MoveMode::Demand,
            None => is_large(memory_bytes(&processes), link.map(|(_, speed)| speed)) && !reads_directly(&members),
        };
        let extent = Extent::of(&processes, is_ahead);
        let mut forecast = self.forecaster.freeze(&extent, link);
        let estimate = || match (watched, is_ahead) {
            (Some((_, speed)), false) => choice
                .and_then(|choice| choice.stall)
                .unwrap_or_else(|| on_demand(&processes, speed)),
            (None, _) | (_, true) => Duration::ZERO,
        };
        let measured = self.forecaster.stall(pid, &extent, other);
        forecast.add("waits for pages", measured.unwrap_or_else(estimate));
        Some(forecast)
    }

    /// The obstacle that the pause of this move would be longer than the request allows.
    pub fn too_long(&self, request: &MoveRequest, asker: Asker) -> Vec<Obstacle> {
        let mut request = request.clone();
        if request.is_auto
            && request.max_pause_ms.is_some()
            && let Ok(members) = self.preflight.process_set(request.pid, request.tree, asker)
        {
            request.mode = self.choose_mode(&request, &members).map_or(request.mode, |it| it.mode);
        }
        match self.admit(&request, asker, false) {
            Err(MoveOutcome::Refused(obstacles)) => obstacles,
            Ok(()) | Err(_) => Vec::new(),
        }
    }

    /// Refuses an attempt before it begins. With `is_held`, it would stop the processes before it examines them.
    pub(super) fn admit(&self, request: &MoveRequest, asker: Asker, is_held: bool) -> Result<(), MoveOutcome> {
        if request.max_pause_ms.is_none() {
            return Ok(());
        }
        let processes = dirs(&self.preflight.process_set(request.pid, request.tree, asker)?);
        let is_ahead = request.mode != MoveMode::Demand;
        let left = (is_ahead && !is_held).then_some(0);
        self.check_pause(
            request,
            (&processes, &Extent::of(&processes, is_ahead)),
            (left, Duration::ZERO),
            is_held,
        )
        .map_err(MoveOutcome::Refused)
    }

    /// `left` is the number of pages that have not gone ahead, or `None` for all. `of_volumes` is the time of their last round.
    pub(super) fn check_pause(
        &self,
        request: &MoveRequest,
        (processes, extent): (&[ProcDir], &Extent),
        (left, of_volumes): (Option<u64>, Duration),
        is_held: bool,
    ) -> Result<(), Vec<Obstacle>> {
        let to = self.tasks.peers.slot_of(&request.to).filter(|to| *to != self.here);
        let Some((limit, to)) = request.max_pause_ms.zip(to) else {
            return Ok(());
        };
        let refusal = |why: String, hint: String| {
            vec![obstacle(
                request.pid,
                PAUSE,
                format!("of at most {limit} ms"),
                why,
                hint,
            )]
        };
        let Some(speed) = self.speeds.to(&self.tasks.peers, to) else {
            let why = format!("it cannot be forecast, because {} does not answer in time", request.to);
            return Err(refusal(why, "try again; `dunlin nodes` shows the nodes".into()));
        };
        let mut forecast = self.forecaster.freeze(extent, Some((to, speed)));
        let freeze = Duration::from_secs_f64(forecast.pause_ms() / 1e3);
        if !of_volumes.is_zero() {
            forecast.add("the last round of its volumes", of_volumes);
        }
        if is_held {
            forecast.add(
                "the examination of a tree that keeps changing",
                freeze.mul_f64(PREPARATION),
            );
        }
        if request.mode == MoveMode::Precopy {
            forecast.add(
                "its shared memory",
                SHARED_MIB.mul_f64((shared_bytes(processes) >> 20) as f64),
            );
        }
        let measured = self.forecaster.stall(request.pid, extent, Some(to));
        let (what, takes) = match left {
            Some(pages) => (
                "the pages that it keeps writing",
                (speed.time_for(pages * PAGE) - speed.round_trip).max(measured.unwrap_or_default()),
            ),
            None if request.mode == MoveMode::Precopy => ("all its memory", speed.time_for(memory_bytes(processes))),
            None => (
                "pages on demand",
                measured.unwrap_or_else(|| on_demand(processes, speed)),
            ),
        };
        forecast.add(format!("{what} at {speed}"), takes);
        if forecast.pause_ms() <= f64::from(limit) {
            return Ok(());
        }
        let other = match takes > freeze {
            true if request.mode == MoveMode::Demand && !is_held => "try --mode hybrid",
            true => "move it when it is less busy",
            false => "move it when it has fewer clients",
        };
        let hint = format!("give a --max-pause above {:.0}, or {other}", forecast.pause_ms().ceil());
        Err(refusal(format!("the forecast is {forecast}"), hint))
    }
}
