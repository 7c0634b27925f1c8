//! Talks to the daemon for `dunlin top`. Each task has a thread, so the screen never waits.

use super::app::News;
use super::task::Task;
use crate::drain::{self, Step};
use crate::exit::{self, Failed};
use crate::{Target, cluster, signals};
use dunlin_proto::control::{MoveMode, MoveRequest, Reply, Request, WaitFor};
use std::sync::mpsc::Sender;
use std::time::Duration;

const EVERY: Duration = Duration::from_secs(1);
/// The most of a log that is shown.
const MAX_LOG_BYTES: usize = 1 << 20;

/// Reports the state of the cluster each second.
pub fn watch(target: Target, news: Sender<News>) {
    std::thread::spawn(move || {
        loop {
            let latest = cluster::look(&target).map_or_else(|failed| News::Said(failed.message), News::Cluster);
            // This fails when the screen is closed.
            if news.send(latest).is_err() {
                return;
            }
            std::thread::sleep(EVERY);
        }
    });
}

/// Carries out a task on a thread of its own.
pub fn start(target: Target, task: Task, news: Sender<News>) {
    std::thread::spawn(move || {
        let latest = run(&target, task, &news).unwrap_or_else(|failed| News::Said(failed.message));
        // This fails when the screen is closed.
        let _ = news.send(latest);
    });
}

fn run(target: &Target, task: Task, news: &Sender<News>) -> Result<News, Failed> {
    match task {
        Task::CanMove { pid, to, tree } => {
            let request = Request::CanMove {
                pid,
                to: Some(to.clone()),
                tree,
                leaves_files: false,
            };
            let obstacles = match target.ask(&request)? {
                Reply::Verdict { obstacles, .. } => Ok(obstacles),
                other => Err(exit::about(pid, other).message),
            };
            Ok(News::Verdict {
                pid,
                to,
                tree,
                obstacles,
            })
        }
        Task::Move { pid, to, tree } => {
            let request = MoveRequest {
                pid,
                to: to.clone(),
                tree,
                mode: MoveMode::Demand,
                is_auto: true,
                wait: WaitFor::Drained,
                verify: false,
                leaves_files: false,
                max_pause_ms: None,
            };
            let last = target.follow(&Request::Move(request), |reply| {
                if let Reply::Progress(progress) = reply {
                    let _ = news.send(News::Progress(progress));
                }
                Ok(())
            })?;
            Ok(News::Said(match last {
                Reply::Moved(reports) => {
                    let longest = reports.iter().map(|report| report.pause_ms).fold(0.0, f64::max);
                    let mode = reports.first().map(|report| report.mode).unwrap_or_default();
                    format!("process {pid} runs on {to}; it was stopped for {longest:.1} ms ({mode})")
                }
                Reply::Refused(obstacles) => {
                    let why = obstacles.first().map(ToString::to_string);
                    format!("process {pid} does not move: {}", why.unwrap_or_default())
                }
                other => exit::about(pid, other).message,
            }))
        }
        Task::Kill { pid, signal } => match target.ask(&Request::Kill { pid, signal })? {
            Reply::Done => Ok(News::Said(format!("process {pid} got {}", signals::name(signal)))),
            other => Err(exit::about(pid, other)),
        },
        Task::Drain { node, undo } => {
            let mut warnings = Vec::new();
            let last = drain::follow(&node, undo, target, |step| {
                match step {
                    Step::Left(text) | Step::Note(text) => drop(news.send(News::Said(text))),
                    Step::Warning(text) => warnings.push(text),
                }
                Ok(())
            });
            if !warnings.is_empty() {
                let _ = news.send(News::Warnings(warnings));
            }
            Ok(News::Said(match last? {
                Reply::Done if undo => format!("{node} takes programs in again"),
                Reply::Done => format!("{node} is empty, and takes no programs in"),
                Reply::Refused(obstacles) => {
                    let pids: Vec<String> = obstacles.iter().map(|o| o.pid.to_string()).collect();
                    format!("{node} takes nobody in, but these stay: {}", pids.join(", "))
                }
                other => exit::unexpected(other).message,
            }))
        }
        Task::Log { pid } => {
            crate::run::end_of_log(pid, None, MAX_LOG_BYTES, target).map(|text| News::Log { pid, text })
        }
    }
}
