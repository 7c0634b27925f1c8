//! Shows the logs of several services as one: for `dunlin compose logs`, and for `up` without `-d`.

use super::order::all_of;
use super::{down, no_service, of_service};
use crate::Target;
use crate::exit::{self, FAILED, Failed, NOT_THERE, Outcome};
use crate::logs::{self, Choice, Line};
use crate::text::plain;
use dunlin_proto::projects::Project;
use std::iter::Peekable;
use std::sync::mpsc::{self, Receiver, SyncSender};

/// So many batches of lines wait for the printer. A reader then waits, so a long log needs little memory.
const QUEUED_BATCHES: usize = 4;
/// What `up` shows of a service that was running already.
const EARLIER_LINES: u64 = 100;

/// Some lines of the service with this index, or why no more come.
type News = (usize, Result<Vec<Line>, Failed>);

/// The services whose logs are shown.
struct Speakers {
    /// The name and the program of each.
    services: Vec<(String, String)>,
    choice: Choice,
}

/// `dunlin compose logs`.
pub fn logs(project: &Project, chosen: &[String], choice: Choice, target: &Target) -> Outcome {
    if let Some(name) = chosen.iter().find(|name| !project.services.contains_key(*name)) {
        return Err(no_service(name));
    }
    let services = project
        .services
        .iter()
        .filter(|(name, _)| chosen.is_empty() || chosen.contains(name));
    let speakers = Speakers {
        services: services
            .map(|(name, service)| (name.clone(), service.program.clone()))
            .collect(),
        choice,
    };
    let failures = match choice.follow {
        true => speakers.print_as_they_come(target),
        false => speakers.print_by_time(target),
    }?;
    all_of(failures).map(|()| 0)
}

/// Follows the services until all have ended. SIGINT or SIGTERM stops them.
pub fn attach(project: &Project, target: &Target) -> Outcome {
    let failed = |error: std::io::Error| Failed::new(FAILED, format!("waiting for Ctrl-C: {error}"));
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_io()
        .build()
        .map_err(failed)?;
    let (end, ended) = tokio::sync::oneshot::channel();
    let follow = {
        let project = project.clone();
        let target = target.clone();
        let choice = Choice {
            follow: true,
            tail: Some(EARLIER_LINES),
            ..Choice::default()
        };
        move || end.send(logs(&project, &[], choice, &target))
    };
    let outcome = runtime.block_on(async {
        use tokio::signal::unix::{SignalKind, signal};
        let mut interrupt = signal(SignalKind::interrupt())?;
        let mut terminate = signal(SignalKind::terminate())?;
        std::thread::Builder::new().spawn(follow)?;
        Ok(tokio::select! {
            outcome = ended => outcome.ok(),
            _ = interrupt.recv() => None,
            _ = terminate.recv() => None,
        })
    });
    if let Some(outcome) = outcome.map_err(failed)? {
        return outcome;
    }
    let tell = |name: &str, _: &str| exit::print(&format!("{} has stopped\n", plain(name))).map(drop);
    down::stop_services(project, None, target, tell).map(|()| 0)
}

impl Speakers {
    /// Starts the thread that reads the log of one service. It ends when nobody listens.
    fn read(&self, index: usize, sender: SyncSender<News>, target: &Target) {
        let (name, program) = self.services[index].clone();
        let choice = self.choice;
        let target = target.clone();
        std::thread::spawn(move || {
            let mut tell = |lines| sender.send((index, Ok(lines))).map_err(|_| logs::reader_has_gone());
            match logs::read_starts(&program, choice, &target, &mut tell) {
                // It has never started.
                Err(failed) if failed.code == NOT_THERE => {}
                Err(failed) => drop(sender.send((index, Err(of_service(&name)(failed))))),
                Ok(()) => {}
            }
        });
    }

    fn print(&self, index: usize, line: &Line) -> Result<(), Failed> {
        let width = self.services.iter().map(|(name, _)| name.len()).max().unwrap_or(0);
        let label = format!("{:width$} | ", plain(&self.services[index].0));
        logs::print(&[label.as_bytes(), line.shown(self.choice.timestamps)].concat())
    }

    /// Returns the failures of the readers.
    fn print_as_they_come(&self, target: &Target) -> Result<Vec<Failed>, Failed> {
        let (sender, news) = mpsc::sync_channel(QUEUED_BATCHES);
        (0..self.services.len()).for_each(|index| self.read(index, sender.clone(), target));
        drop(sender);
        let mut failures = Vec::new();
        for (index, lines) in news {
            match lines {
                Ok(lines) => lines.iter().try_for_each(|line| self.print(index, line))?,
                Err(failed) => failures.push(failed),
            }
        }
        Ok(failures)
    }

    /// The same, and merges the logs.
    fn print_by_time(&self, target: &Target) -> Result<Vec<Failed>, Failed> {
        let open = |index| {
            let (sender, news) = mpsc::sync_channel(QUEUED_BATCHES);
            self.read(index, sender, target);
            one_by_one(news)
        };
        let mut logs = Vec::from_iter((0..self.services.len()).map(open));
        let mut failures = Vec::new();
        loop {
            let heads = logs.iter_mut().enumerate().filter_map(|(index, log)| {
                let time = log.peek()?.as_ref().map(Line::time).ok();
                Some((time, index))
            });
            let Some((_, index)) = heads.min() else {
                return Ok(failures);
            };
            match logs[index].next() {
                Some(Ok(line)) => self.print(index, &line)?,
                Some(Err(failed)) => failures.push(failed),
                None => {}
            }
        }
    }
}

fn one_by_one(news: Receiver<News>) -> Peekable<impl Iterator<Item = Result<Line, Failed>>> {
    let each = news.into_iter().flat_map(|(_, lines)| match lines {
        Ok(lines) => Vec::from_iter(lines.into_iter().map(Ok)),
        Err(failed) => vec![Err(failed)],
    });
    each.peekable()
}
