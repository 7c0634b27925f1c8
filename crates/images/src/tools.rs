//! Runs external programs, such as skopeo and umoci, and reports their errors.

use dunlin_proto::problem::Problem;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::{Pid, PidfdFlags, pidfd_open};
use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::process::{Child, Command};
use std::time::{Duration, Instant};

/// How much of a program's complaints is read, from their end.
const LAST_BYTES: u64 = 2048;
const DONE_WITHIN: Duration = Duration::from_secs(600);
const CHECK_EVERY: Timespec = Timespec {
    tv_sec: 0,
    tv_nsec: 10_000_000,
};

/// The error has the program's last line.
pub(crate) fn run(command: &mut Command) -> io::Result<()> {
    let (began, name) = (Instant::now(), command.get_program().display().to_string());
    watch(command, |_| match began.elapsed() > DONE_WITHIN {
        true => Err(io::Error::other(Problem::new(
            format!("{name} has not ended in {} s", DONE_WITHIN.as_secs()),
            "see whether the disk answers",
        ))),
        false => Ok(()),
    })
}

/// Like [`run`]. The program is killed when `check` fails, which is called again and again.
pub(crate) fn watch(command: &mut Command, mut check: impl FnMut(&mut Child) -> io::Result<()>) -> io::Result<()> {
    let name = command.get_program().to_string_lossy().into_owned();
    let mut said = File::from(rustix::fs::memfd_create("said", rustix::fs::MemfdFlags::CLOEXEC)?);
    let child = command.stderr(said.try_clone()?).spawn();
    let mut child = child.map_err(|error| {
        io::Error::other(Problem::new(
            format!("{name} cannot be started: {error}"),
            format!("apt install {name}"),
        ))
    })?;
    let end = pidfd_open(Pid::from_child(&child), PidfdFlags::empty());
    let status = loop {
        match check(&mut child).and_then(|()| child.try_wait()) {
            Ok(Some(status)) => break status,
            Ok(None) => drop(poll(
                &mut Vec::from_iter(end.iter().map(|it| PollFd::new(it, PollFlags::IN))),
                Some(&CHECK_EVERY),
            )),
            Err(error) => return child.kill().and_then(|()| child.wait()).and(Err(error)),
        }
    };
    if status.success() {
        return Ok(());
    }
    let mut text = Vec::new();
    said.seek(SeekFrom::Start(said.metadata()?.len().saturating_sub(LAST_BYTES)))?;
    said.read_to_end(&mut text)?;
    let (text, status) = (String::from_utf8_lossy(&text), status.to_string());
    let last = text
        .trim()
        .lines()
        .last()
        .unwrap_or(&status)
        .trim_start_matches([' ', '⨯']);
    // skopeo writes its log as pairs of keys and values.
    let last = last.split_once(" msg=").map_or(last, |it| it.1.trim_matches('"'));
    Err(io::Error::other(format!(
        "{name}: {}",
        last.trim_start_matches(&format!("{name}: "))
    )))
}
