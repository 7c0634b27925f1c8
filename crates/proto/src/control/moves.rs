//! The requests, progress and reports of moves.

use crate::ids::Pid;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::time::Duration;

/// When the pages travel.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub enum MoveMode {
    /// All after the resume. Pages that the program waits for come first.
    #[default]
    Demand,
    /// All before the freeze, in several rounds. Pages that are dirty at the freeze travel during the freeze.
    Precopy,
    /// All before the freeze, in one round. Pages that are dirty at the freeze follow on demand.
    Hybrid,
}

impl fmt::Display for MoveMode {
    fn fmt(&self, to: &mut fmt::Formatter<'_>) -> fmt::Result {
        to.write_str(match self {
            MoveMode::Demand => "demand",
            MoveMode::Precopy => "precopy",
            MoveMode::Hybrid => "hybrid",
        })
    }
}

/// How long `move` waits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub enum WaitFor {
    /// Until the program runs on the new node.
    Resumed,
    /// Until all pages have arrived.
    #[default]
    Drained,
}

/// A request to move a process.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MoveRequest {
    /// The process to move.
    pub pid: Pid,
    /// The name of the destination.
    pub to: String,
    /// Whether all descendants move too.
    pub tree: bool,
    /// When the pages travel.
    pub mode: MoveMode,
    /// Whether the source chooses the mode.
    #[serde(default)]
    pub is_auto: bool,
    /// How long to wait before the command returns.
    pub wait: WaitFor,
    /// Compare the two copies in full before the source's copy is given up, and report the first difference. For tests:
    /// the freeze lasts until every page has been fetched.
    pub verify: bool,
    /// Whether the processes get the files of the destination, in place of those that they have.
    #[serde(default)]
    pub leaves_files: bool,
    /// The move is refused if the forecast of its pause is longer.
    #[serde(default)]
    pub max_pause_ms: Option<u32>,
}

/// How long a move would pause a program.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct PauseForecast {
    /// What takes time, for people, and how many milliseconds. The longest comes first.
    pub parts: Vec<(String, f64)>,
    /// On how many measured moves it rests.
    pub earlier_moves: u32,
}

impl PauseForecast {
    /// Adds a part, unless it takes no time.
    pub fn add(&mut self, what: impl Into<String>, takes: Duration) {
        let ms = takes.as_secs_f64() * 1e3;
        if ms > 0.0 {
            let place = self.parts.partition_point(|(_, other)| *other > ms);
            self.parts.insert(place, (what.into(), ms));
        }
    }

    /// The whole pause.
    pub fn pause_ms(&self) -> f64 {
        self.parts.iter().map(|(_, ms)| ms).sum()
    }
}

impl fmt::Display for PauseForecast {
    fn fmt(&self, to: &mut fmt::Formatter<'_>) -> fmt::Result {
        let longest = Vec::from_iter(
            self.parts
                .iter()
                .take(3)
                .map(|(what, ms)| format!("{ms:.1} for {what}")),
        );
        write!(to, "about {:.0} ms ({})", self.pause_ms().ceil(), longest.join(", "))
    }
}

/// The phase of a move.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum MovePhase {
    /// The destination checks whether it can take the process.
    Propose,
    /// The destination builds what it can while the program still runs.
    Prepare,
    /// The source stops the program and captures what has changed.
    Freeze,
    /// The destination receives the rest of the state and verifies its copy.
    Essence,
    /// The home decides.
    Commit,
    /// The program runs on the new node.
    Resume,
    /// The remaining pages follow.
    Drain,
}

/// How far a move has come.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct MoveProgress {
    /// The moving process.
    pub pid: Pid,
    /// The present phase.
    pub phase: MovePhase,
    /// The number of pages that are still to be fetched.
    pub pages_left: u64,
    /// The number of all pages that the move has to fetch.
    pub pages_total: u64,
    /// The recent transfer rate.
    pub bytes_per_second: u64,
}

/// The measurements of a finished move.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct MoveReport {
    /// The process that moved.
    pub pid: Pid,
    /// The name of the source.
    pub from: String,
    /// The name of the destination.
    pub to: String,
    /// When the pages travelled.
    pub mode: MoveMode,
    /// Why the source chose that mode. `None` if it was asked for, and could be used.
    #[serde(default)]
    pub mode_reason: Option<String>,
    /// What it shares with the others, if it was asked for and has taken them along for that reason.
    #[serde(default)]
    pub tie: Option<String>,
    /// The processes of its run that stay at the source, if it is the first process of a run with a name.
    #[serde(default)]
    pub left_behind: Vec<Pid>,
    /// The time from the stop of the first thread until all threads run again, by the source's clock.
    pub freeze_ms: f64,
    /// The longest time for which the move has held the process up: the freeze and the waits for pages that follow each other
    /// after it, or an earlier stop.
    #[serde(default)]
    pub pause_ms: f64,
    /// The sum of the freeze and all earlier stops: those of examinations, and the freezes of failed attempts.
    #[serde(default)]
    pub stopped_ms: f64,
    /// How long its threads have waited for pages between the resume and this report, in sum. `None` if that is not known.
    #[serde(default)]
    pub page_wait_ms: Option<f64>,
    /// The same for the files of other nodes.
    #[serde(default)]
    pub file_wait_ms: Option<f64>,
    /// The number of bytes sent during the freeze.
    pub essence_bytes: u64,
    /// How many attempts have sent their plans, with the one that has succeeded.
    #[serde(default)]
    pub attempts: u32,
    /// The time from the request to the freeze.
    pub prepare_ms: f64,
    /// The time from the request until the process runs on the destination.
    pub resumed_ms: f64,
    /// The time from the request to the arrival of the last page. `None` if the command did not wait for it.
    pub drained_ms: Option<f64>,
    /// The number of pages that the program had to wait for.
    pub pages_faulted: u64,
    /// The number of pages that arrived before the program needed them.
    pub pages_pushed: u64,
    /// The share of pages that the program did not wait for: `1 - faulted / (faulted + pushed)`.
    pub faults_avoided_ratio: f64,
    /// How long a fault made the program wait, in microseconds.
    pub fault_us: Quantiles,
    /// The number of pages that `verify` compared; `None` without `verify`.
    pub verified_pages: Option<u64>,
    /// What the freeze consisted of. The source's steps end when it starts to wait; the destination's steps fall into
    /// that wait.
    pub steps: Vec<Step>,
}

/// The waits of a move after its freeze, for people.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Waits {
    /// For pages.
    pub page_ms: f64,
    /// For the files of other nodes.
    pub file_ms: Option<f64>,
    /// See [`MoveReport::pause_ms`].
    pub pause_ms: f64,
}

impl Waits {
    /// The longest of these processes. `None` if they are not known.
    pub fn longest(reports: &[MoveReport]) -> Option<Waits> {
        Some(Waits {
            page_ms: reports.iter().filter_map(|it| it.page_wait_ms).reduce(f64::max)?,
            file_ms: reports.iter().filter_map(|it| it.file_wait_ms).reduce(f64::max),
            pause_ms: reports.iter().map(|report| report.pause_ms).reduce(f64::max)?,
        })
    }
}

impl fmt::Display for Waits {
    fn fmt(&self, to: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(to, "waited {:.1} ms for pages", self.page_ms)?;
        self.file_ms
            .iter()
            .try_for_each(|ms| write!(to, " and {ms:.1} ms for files"))?;
        write!(to, " (longest pause {:.1} ms)", self.pause_ms)
    }
}

/// One step of a freeze.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Step {
    /// The node that took the step.
    pub side: Side,
    /// What was done, in a few words.
    pub name: String,
    /// The duration in microseconds. If the step was repeated, the sum.
    pub us: f64,
}

/// The two nodes of a move.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Side {
    /// The node that the process leaves.
    Source,
    /// The node that takes the process.
    Destination,
}

/// The median and the 99th percentile of a duration, in microseconds.
#[derive(Debug, Clone, Copy, PartialEq, Default, Serialize, Deserialize)]
pub struct Quantiles {
    /// The median.
    pub p50: f64,
    /// The 99th percentile.
    pub p99: f64,
}
