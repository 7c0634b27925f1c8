//! `dunlin run`: starts a program and serves its caller's connection.
//!
//! The caller sends input, signals and terminal sizes; it receives output and the exit status. If the caller goes away
//! before its program ends, the program gets a hang-up. A caller that sends more input than it was granted is treated
//! in the same way. After the program has ended, the caller may stay for the output of processes left in the
//! background, or go.

use crate::launch::Launch;
use crate::launcher::{Setting, start_failure};
use crate::node::Node;
use dunlin_peers::failure::failure;
use dunlin_peers::patience::Patience;
use dunlin_proto::control::{Failure, FailureKind, INPUT_WINDOW_BYTES, Reply, RunInput};
use dunlin_proto::frame;
use dunlin_proto::ids::Slot;
use dunlin_proto::peer::Caller;
use dunlin_proto::register::Bearer;
use dunlin_runs::Run;
use dunlin_runs::outbox::Drain;
use dunlin_runs::signals::{self, Sent};
use rustix::process::Signal;
use std::io;
use std::net::Shutdown;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::sync::Arc;

/// The size limit of a [`RunInput`], which has at most 64 KiB of standard input.
const MAX_INPUT_BYTES: usize = (64 << 10) + 16;

/// Writes a run's output to the caller's connection.
struct CallerDrain(UnixStream);

impl Drain for CallerDrain {
    fn put(&mut self, reply: Reply) -> io::Result<()> {
        frame::write(&mut self.0, &reply)
    }
}

/// Starts the program and serves its caller until one of them has gone. An error means that the program was not
/// started; it still has to be sent to the caller. The node of its file root comes with the mount namespace, unless that is
/// the nest's.
pub fn serve(
    node: &Arc<Node>,
    launch: Launch,
    (files, mounts): (Slot, Option<OwnedFd>),
    stream: &UnixStream,
) -> Result<(), Failure> {
    let (spec, is_detached) = (&launch.spec, launch.spec.detach);
    if spec.argv.first().is_none_or(|program| program.is_empty()) {
        return Err(failure(
            FailureKind::Invalid,
            "there is no program to run",
            Some("dunlin run -- PROGRAM [ARGUMENT]…"),
        ));
    }
    if let Some(restart) = spec.restart {
        node.runs.names.vacate(&spec.labels)?;
        let pid = node.policy.supervisor.add(launch, restart, files)?;
        return tell(stream, &Reply::Started { pid });
    }
    let copy = || stream.try_clone().map_err(|error| start_failure(&error));
    let (drain, connection) = (Box::new(CallerDrain(copy()?)), copy()?);
    // This ends the thread that reads from the connection, which then hangs up.
    let lost = Box::new(move || drop(connection.shutdown(Shutdown::Both)));
    let (labels, bearer) = (
        spec.labels.clone(),
        Bearer::new(node.runs.runs.new_id(), launch.starter.uid),
    );
    let setting = Setting {
        run: Some(bearer.run()),
        mounts,
        service: None,
        caller: Some((drain, lost)),
    };
    let run = node
        .runs
        .names
        .give(&labels, bearer, || node.policy.launcher.start(launch, setting))?;
    if let Some(pid) = run.pid().filter(|_| is_detached) {
        return tell(stream, &Reply::Started { pid });
    }
    Patience::end();
    let mut received = 0;
    while let Ok(input) = read_input(stream) {
        if !take(node, &run, input, &mut received) {
            break;
        }
    }
    if node.runs.runs.is_live(&run) {
        hang_up(node, &run);
    }
    Ok(())
}

/// Reads the next message of the caller, without a time limit.
fn read_input(mut stream: &UnixStream) -> io::Result<RunInput> {
    let length = frame::read_length(&mut stream, MAX_INPUT_BYTES)?;
    frame::read_rest(&mut stream, length)
}

/// Acts on one message of the caller. `false` ends the connection.
fn take(node: &Arc<Node>, run: &Run, input: RunInput, received: &mut u64) -> bool {
    let Some(pid) = run.pid() else { return false };
    if !node.runs.runs.is_live(run) {
        // The program ended while this message was on its way. Only SIGPIPE still matters: nobody reads the output of
        // the processes left in the background.
        if input == RunInput::Signal(Signal::PIPE.as_raw()) {
            node.runs.runs.close_output(run);
        }
        return true;
    }
    match input {
        RunInput::Stdin(bytes) => {
            *received += bytes.len() as u64;
            if received.saturating_sub(run.pipes().outbox().total_input_taken()) > 2 * INPUT_WINDOW_BYTES {
                tracing::warn!("the caller of run {pid} sends more input than it was granted");
                return false;
            }
            run.pipes().input(&bytes);
        }
        RunInput::StdinEnd => run.pipes().end_input(),
        // The caller signals his own program, with his own permissions.
        RunInput::Signal(signal) => {
            if let Err(e) = signals::send(
                &node.runs.signals,
                pid,
                Sent::bare(signal, Caller::user(run.owner().uid)),
            ) {
                tracing::warn!("signal {signal} to run {pid}: {}", e.message);
            }
        }
        RunInput::Resize(size) => node.relays.terminals.resize(run.id(), size),
    }
    true
}

fn hang_up(node: &Arc<Node>, run: &Run) {
    let Some(pid) = run.pid() else { return };
    tracing::info!("the caller of run {pid} is gone");
    // When a terminal is closed, the kernel itself sends SIGHUP.
    if !run.has_terminal()
        && let Err(e) = signals::send(
            &node.runs.signals,
            pid,
            Sent::bare(Signal::HUP.as_raw(), Caller::SYSTEM),
        )
        && e.kind != FailureKind::NoProcess
    {
        tracing::warn!("run {pid} does not hear that its caller is gone: {}", e.message);
    }
    node.runs.runs.abandon(run);
}

pub fn tell(stream: &UnixStream, reply: &Reply) -> Result<(), Failure> {
    // The program runs even if its caller does not listen.
    if let Err(e) = frame::write(&mut &*stream, reply) {
        tracing::debug!("nobody hears that a run was started: {e}");
    }
    Ok(())
}
