//! `dunlin logs`.

use crate::exit::{self, Failed, NOT_THERE, Outcome};
use crate::{Target, ended, output, run};
use clap::Args;
use dunlin_proto::control::{LOG_TIME_BYTES, Reply, Request};
use dunlin_proto::ids::Pid;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// How often a follower looks for the next start of a service.
const NEXT_START_POLL: Duration = Duration::from_millis(250);
/// A longer line is passed on in parts.
const MAX_LINE_BYTES: usize = 1 << 20;

/// `dunlin logs`.
#[derive(Debug, Args)]
pub struct LogsArgs {
    /// The PID that `run -d` has printed, or the program's name
    #[arg(value_name = "PID|NAME")]
    process: String,
    #[command(flatten)]
    choice: Choice,
}

/// Which lines are shown, and how.
#[derive(Debug, Clone, Copy, Default, Args)]
pub struct Choice {
    /// Go on with new output until the program ends
    #[arg(short, long)]
    pub follow: bool,
    /// Begin with the last lines
    #[arg(short = 'n', long, value_name = "LINES")]
    pub tail: Option<u64>,
    /// Put its time in front of each line, in UTC; a name then stands for all its starts
    #[arg(short, long)]
    pub timestamps: bool,
    /// Show the lines of all its starts since a time, such as 10m, 2h30m or 2027-01-31T12:00:00Z
    #[arg(long, value_name = "TIME", value_parser = since_ms)]
    pub since: Option<u64>,
}

fn since_ms(text: &str) -> Result<u64, String> {
    let ago = |duration| SystemTime::now().checked_sub(duration).unwrap_or(UNIX_EPOCH);
    let time = humantime::parse_duration(text).map(ago).ok();
    let time = time.or_else(|| humantime::parse_rfc3339(text).ok());
    let time = time.ok_or("give an age such as 10m, or a time in UTC such as 2027-01-31T12:00:00Z")?;
    Ok(time.duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64)
}

/// One line of a log, or the rest of its output.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Line(Vec<u8>);

impl Line {
    /// These sort as the times do.
    pub fn time(&self) -> &[u8] {
        &self.0[..LOG_TIME_BYTES.min(self.0.len())]
    }

    /// It ends with a line feed.
    pub fn shown(&self, has_time: bool) -> &[u8] {
        match has_time {
            true => &self.0,
            false => &self.0[self.time().len()..],
        }
    }
}

/// Ends the reading without a message.
pub fn reader_has_gone() -> Failed {
    Failed::new(0, "")
}

/// Prints bytes of a log.
pub fn print(bytes: &[u8]) -> Result<(), Failed> {
    print_to(1, bytes)
}

fn print_to(stream: u8, bytes: &[u8]) -> Result<(), Failed> {
    match output::write(stream, bytes)? {
        output::Reader::Closed => Err(reader_has_gone()),
        _ => Ok(()),
    }
}

/// Shows the output of a detached run.
pub fn logs(LogsArgs { process, choice }: LogsArgs, target: &Target) -> Outcome {
    if choice.timestamps || choice.since.is_some() {
        let mut print_all =
            |lines: Vec<Line>| print(&Vec::from_iter(lines.iter().map(|line| line.shown(choice.timestamps))).concat());
        return read_starts(&process, choice, target, &mut print_all).map(|()| 0);
    }
    let request = Request::Logs {
        pid: run::logged(&process, target)?,
        follow: choice.follow,
        tail: choice.tail,
    };
    read(&request, target, &mut print_to).map(|()| 0)
}

fn read(
    request: &Request,
    target: &Target,
    tell: &mut impl FnMut(u8, &[u8]) -> Result<(), Failed>,
) -> Result<(), Failed> {
    let last = target.follow(request, |reply| match reply {
        Reply::Output { stream, bytes } => tell(stream, &bytes),
        _ => Ok(()),
    })?;
    match last {
        Reply::Done => Ok(()),
        other => Err(exit::unexpected(other)),
    }
}

/// Gets some lines.
pub type Listener<'a> = &'a mut dyn FnMut(Vec<Line>) -> Result<(), Failed>;

/// Reads the logs of all starts of a program that are kept, the oldest first. A follower also gets the later starts of a service.
pub fn read_starts(program: &str, choice: Choice, target: &Target, tell: Listener<'_>) -> Result<(), Failed> {
    let mut last = run::logged(program, target)?;
    let rows = ended::rows(target)?;
    // The log of a PID is that of its latest run.
    let is_latest = |index: usize| rows[index + 1..].iter().all(|later| later.pid != rows[index].pid);
    let named =
        (0..rows.len()).filter(|index| rows[*index].labels.name.as_deref() == Some(program) && is_latest(*index));
    let earlier = Vec::from_iter(named.map(|index| rows[index].pid).filter(|pid| *pid != last));
    match choice.tail {
        None => earlier
            .iter()
            .try_for_each(|pid| read_earlier(*pid, choice, target, tell))?,
        Some(count) => tell(tail_before(&earlier, last, count, choice, target)?)?,
    }
    read_lines(last, choice, target, tell)?;
    let whole = Choice { tail: None, ..choice };
    while choice.follow && is_service(program, target) {
        match run::logged(program, target) {
            Ok(next) if next != last => {
                last = next;
                read_lines(last, whole, target, tell)?;
            }
            Ok(_) | Err(_) => std::thread::sleep(NEXT_START_POLL),
        }
    }
    Ok(())
}

/// The lines of earlier starts that are among the last `count` of all.
fn tail_before(earlier: &[Pid], last: Pid, count: u64, choice: Choice, target: &Target) -> Result<Vec<Line>, Failed> {
    let collect = |pid, count| {
        let mut lines = Vec::new();
        let mut keep = |more| {
            lines.extend(more);
            Ok(())
        };
        let tail = Some(count);
        read_earlier(pid, Choice { tail, ..choice }, target, &mut keep).map(|()| lines)
    };
    let mut missing = count.saturating_sub(collect(last, count)?.len() as u64);
    let mut all = Vec::new();
    for pid in earlier.iter().rev() {
        if missing > 0 {
            let lines = collect(*pid, missing)?;
            missing = missing.saturating_sub(lines.len() as u64);
            all.splice(..0, lines);
        }
    }
    Ok(all)
}

/// The log of an earlier start may be gone, or on a dead node.
fn read_earlier(pid: Pid, choice: Choice, target: &Target, tell: Listener<'_>) -> Result<(), Failed> {
    match read_lines(
        pid,
        Choice {
            follow: false,
            ..choice
        },
        target,
        tell,
    ) {
        Err(failed) if failed.code == NOT_THERE => Ok(()),
        Err(failed) if failed.code == exit::UNREACHABLE => {
            exit::say(&format!(
                "warning: the log of process {pid} is left out: {}",
                failed.message
            ));
            Ok(())
        }
        read => read,
    }
}

fn read_lines(pid: Pid, choice: Choice, target: &Target, tell: Listener<'_>) -> Result<(), Failed> {
    let request = Request::TimedLogs {
        pid,
        follow: choice.follow,
        tail: choice.tail,
        since_ms: choice.since.unwrap_or(0),
    };
    let mut rest = Vec::new();
    read(&request, target, &mut |_, bytes| {
        let mut lines = Vec::new();
        for part in bytes.split_inclusive(|byte| *byte == b'\n') {
            rest.extend(part);
            if part.ends_with(b"\n") {
                lines.push(Line(std::mem::take(&mut rest)));
            } else if rest.len() > MAX_LINE_BYTES {
                lines.push(Line([&rest[..], b"\n"].concat()));
                rest.truncate(LOG_TIME_BYTES);
            }
        }
        tell(lines)
    })?;
    match rest.is_empty() {
        true => Ok(()),
        false => tell(vec![Line([&rest[..], b"\n"].concat())]),
    }
}

fn is_service(program: &str, target: &Target) -> bool {
    let request = Request::Programs(dunlin_proto::control::ProgramRequest::Inspect(program.into()));
    let found = target.follow(&request, |_| Ok(()));
    matches!(found, Ok(Reply::Inspected(found)) if found.service.is_some())
}
