//! `dunlin balance` and `dunlin why`.

use crate::Target;
use crate::exit::{self, Failed, Outcome, USAGE};
use crate::lent;
use crate::processes::warn_of_silent;
use crate::text::plain;
use clap::ValueEnum;
use dunlin_proto::control::{ProcessRow, Reply, Request};
use dunlin_proto::load::{Balancing, Verdict};
use serde::Serialize;
use std::fmt::Write as _;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// A setting on the command line.
#[derive(Debug, Clone, Copy, ValueEnum)]
pub enum Mode {
    /// Nodes send programs away when these wait for a CPU, or memory runs short
    On,
    /// Nodes say what they would do (`dunlin why`), and do nothing
    Advise,
    /// Programs move only by command
    Off,
}

impl From<Mode> for Balancing {
    fn from(mode: Mode) -> Balancing {
        match mode {
            Mode::On => Balancing::On,
            Mode::Advise => Balancing::Advise,
            Mode::Off => Balancing::Off,
        }
    }
}

/// A verdict in JSON. Scripts rely on the names.
#[derive(Debug, Serialize)]
struct JsonVerdict<'a> {
    at_ms: u64,
    times: u32,
    node: &'a str,
    pid: Option<i32>,
    verdict: &'a str,
}

/// Shows or sets whether nodes balance themselves.
pub fn balance(mode: Option<Mode>, target: &Target) -> Outcome {
    let set = mode.map(Balancing::from);
    match target.ask(&Request::Balance { set })? {
        Reply::Balancing { mode, silent } => {
            warn_of_silent(&silent, "they learn this setting when they are back");
            exit::print(match mode {
                Balancing::On => "on\n",
                Balancing::Advise => "advise\n",
                Balancing::Off => "off\n",
            })
        }
        other => Err(exit::unexpected(other)),
    }
}

/// The question about a word that may name a process or a node.
fn question(word: &str, target: &Target) -> Result<Request, Failed> {
    if let Some(node) = word.strip_prefix("node/") {
        return Ok(Request::WhyNode { node: node.into() });
    }
    let is_node = match target.ask(&Request::Status)? {
        Reply::Status(status) => status.name == word || status.peers.contains_key(word),
        other => return Err(exit::unexpected(other)),
    };
    if !is_node {
        return target.pid(word).map(|pid| Request::WhyProcess { pid });
    }
    let processes = target.processes()?;
    match processes.iter().find(|row| row.name.as_deref() == Some(word)) {
        None => Ok(Request::WhyNode { node: word.into() }),
        Some(ProcessRow { pid, .. }) => Err(Failed::new(
            USAGE,
            format!(
                "{word} is the name of a node, and also that of process {pid}\n\
                 hint: give `dunlin why node/{word}` or `dunlin why {pid}`"
            ),
        )),
    }
}

/// Tells what was decided about a process or by a node, and why.
pub fn why(about: &str, json: bool, target: &Target) -> Outcome {
    let request = question(about, target)?;
    let about = about.trim_start_matches("node/");
    let verdicts = match target.ask(&request)? {
        Reply::Verdicts(verdicts) => verdicts,
        other => return Err(exit::unexpected(other)),
    };
    if json {
        let rows = verdicts.iter().map(|verdict| JsonVerdict {
            at_ms: verdict.at_ms,
            times: verdict.times,
            node: &verdict.node,
            pid: verdict.pid.map(|pid| pid.0),
            verdict: &verdict.text,
        });
        return exit::print_json(&rows.collect::<Vec<_>>());
    }
    let is_meant = |row: &&ProcessRow| match request {
        Request::WhyProcess { pid } => row.pid == pid,
        _ => lent::involves(row, about),
    };
    for line in lent::lines(target.processes()?.iter().filter(is_meant)) {
        exit::say(&line);
    }
    if verdicts.is_empty() {
        exit::say(&format!(
            "nothing was decided about {about} of late\nhint: `dunlin balance` says whether nodes decide anything"
        ));
    }
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    exit::print(&verdicts.iter().map(|verdict| line(verdict, now)).collect::<String>())
}

fn line(verdict: &Verdict, now: Duration) -> String {
    let ago = now.saturating_sub(Duration::from_millis(verdict.at_ms)).as_secs();
    let ago = match ago {
        0..120 => format!("{ago} s"),
        120..7200 => format!("{} min", ago / 60),
        _ => format!("{} h", ago / 3600),
    };
    let mut line = format!("{ago} ago, {}", verdict.node);
    if let Some(pid) = verdict.pid {
        write!(line, ", process {pid}").expect("strings grow");
    }
    write!(line, ": {}", plain(&verdict.text)).expect("strings grow");
    if verdict.times > 1 {
        write!(line, " ({} times)", verdict.times).expect("strings grow");
    }
    line + "\n"
}

#[cfg(test)]
mod tests {
    use super::*;
    use dunlin_proto::ids::Pid;

    #[test]
    fn a_verdict_is_one_line() {
        let verdict = Verdict {
            at_ms: 1_000,
            times: 3,
            node: "n1".into(),
            pid: Some(Pid(129)),
            text: "stays".into(),
        };
        let text = line(&verdict, Duration::from_secs(301));
        assert_eq!(text, "5 min ago, n1, process 129: stays (3 times)\n");
    }
}
