//! `dunlin run`: starts a program and serves its caller's connection.
//!
//! The caller sends input, signals and terminal sizes; it receives output and the exit status. If the caller goes away
//! before its program ends, the program gets a hang-up. A caller that sends more input than it was granted is treated
//! in the same way. After the program has ended, the caller may stay for the output of processes left in the
//! background, or go.

use crate::failure::failure;
use crate::moves::machine::hidden_features;
use crate::node::Node;
use crate::runs::outbox::Drain;
use crate::runs::{Owner, Run, Wiring};
use crate::signals::{self, Sent};
use dunlin_nest::{Bounds, SpawnError, SpawnSpec};
use dunlin_proto::control::{Failure, FailureKind, INPUT_WINDOW_BYTES, Reply, RunInput, RunSpec};
use dunlin_proto::frame;
use dunlin_proto::peer::{Caller, Starter};
use rustix::process::Signal;
use std::io;
use std::net::Shutdown;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::sync::Arc;

/// How many runs a user may have on a node. Each one costs the daemon two threads and some descriptors.
const MAX_RUNS: usize = 1000;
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
/// started; it still has to be sent to the caller. The bounds come with the mount namespace, unless that is the nest's.
pub fn serve(
    node: &Arc<Node>,
    identity: Starter,
    bounds: (Bounds, Option<OwnedFd>),
    spec: RunSpec,
    stream: &UnixStream,
) -> Result<(), Failure> {
    if spec.argv.first().is_none_or(|program| program.is_empty()) {
        return Err(failure(
            FailureKind::Invalid,
            "there is no program to run",
            Some("dunlin run -- PROGRAM [ARGUMENT]…"),
        ));
    }
    let wiring = match (spec.detach, spec.tty) {
        (true, _) => Wiring::Detached,
        (false, Some(size)) => Wiring::Terminal(size),
        (false, None) => Wiring::Pipes,
    };
    node.directory.accept(&spec.labels)?;
    let labels = spec.labels.clone();
    let run = start(node, identity, bounds, spec, wiring, stream)?;
    if let Some(pid) = run.pid()
        && let Err(error) = node.directory.label(pid, &labels)
    {
        tracing::warn!(%pid, %error, "the name of a run, and where it may be, are not remembered");
    }
    if let (Wiring::Detached, Some(pid)) = (wiring, run.pid()) {
        return tell(stream, &Reply::Started { pid });
    }
    let mut received = 0;
    while let Ok(input) = read_input(stream) {
        if !take(node, &run, input, &mut received) {
            break;
        }
    }
    if node.runs.is_live(&run) {
        hang_up(node, &run);
    }
    Ok(())
}

/// Reads the next message of the caller, without a time limit.
fn read_input(mut stream: &UnixStream) -> io::Result<RunInput> {
    let length = frame::read_length(&mut stream, MAX_INPUT_BYTES)?;
    frame::read_rest(&mut stream, length)
}

fn start(
    node: &Arc<Node>,
    identity: Starter,
    (bounds, mounts): (Bounds, Option<OwnedFd>),
    spec: RunSpec,
    wiring: Wiring,
    stream: &UnixStream,
) -> Result<Arc<Run>, Failure> {
    if identity.uid != 0 && node.runs.count_of(identity.uid) >= MAX_RUNS {
        let message = format!(
            "user {} has {MAX_RUNS} runs on this node, and gets no more",
            identity.uid
        );
        let hint = "a run may start as many programs as it likes: run a script that starts them";
        return Err(failure(FailureKind::Other, message, Some(hint)));
    }
    if node.destination.is_closed() {
        let message = format!("node {} is drained, and starts no programs", node.config.name);
        let hint = format!("name another --node, or: dunlin drain {} --undo", node.config.name);
        return Err(failure(FailureKind::Other, message, Some(&hint)));
    }
    let copy = || stream.try_clone().map_err(|e| other(&e));
    let (drain, connection) = (Box::new(CallerDrain(copy()?)), copy()?);
    // This ends the thread that reads from the connection, which then hangs up.
    let lost = move || drop(connection.shutdown(Shutdown::Both));
    let owner = Owner {
        uid: identity.uid,
        gid: identity.gid,
    };
    let before = node.exits.latest();
    let nest = node.nest.clone();
    let mut env = spec.env;
    hidden_features(&node.config).add_to(&mut env);
    let run = node
        .runs
        .start::<SpawnError>(owner, wiring, Some(drain), lost, |stdio| {
            nest.spawn(SpawnSpec {
                argv: spec.argv,
                env,
                cwd: spec.cwd,
                umask: spec.umask,
                uid: identity.uid,
                gid: identity.gid,
                groups: identity.groups,
                stdio,
                controlling_tty: matches!(wiring, Wiring::Terminal(_)),
                bounds: Some(bounds),
                mounts,
            })
        });
    let run = run.map_err(|e| not_started(&e))?;
    // The program may have ended before it was registered as a run. Then its end has been reported already.
    if let Some(pid) = run.pid()
        && let Some(status) = node.exits.reaped_after(pid, before)
    {
        node.run_ended(&run, pid, status);
    }
    Ok(run)
}

/// Acts on one message of the caller. `false` ends the connection.
fn take(node: &Arc<Node>, run: &Run, input: RunInput, received: &mut u64) -> bool {
    let Some(pid) = run.pid() else { return false };
    if !node.runs.is_live(run) {
        // The program ended while this message was on its way. Only SIGPIPE still matters: nobody reads the output of
        // the processes left in the background.
        if input == RunInput::Signal(Signal::PIPE.as_raw()) {
            node.runs.abandon(run);
            return false;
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
            if let Err(e) = signals::send(&node.signals, pid, Sent::bare(signal, Caller::user(run.owner().uid))) {
                tracing::warn!("signal {signal} to run {pid}: {}", e.message);
            }
        }
        RunInput::Resize(size) => node.terminals.resize(run.id(), size),
    }
    true
}

fn hang_up(node: &Arc<Node>, run: &Run) {
    let Some(pid) = run.pid() else { return };
    tracing::info!("the caller of run {pid} is gone");
    // When a terminal is closed, the kernel itself sends SIGHUP.
    if !run.has_terminal()
        && let Err(e) = signals::send(&node.signals, pid, Sent::bare(Signal::HUP.as_raw(), Caller::SYSTEM))
        && e.kind != FailureKind::NoProcess
    {
        tracing::warn!("run {pid} does not hear that its caller is gone: {}", e.message);
    }
    node.runs.abandon(run);
}

fn not_started(error: &SpawnError) -> Failure {
    match error {
        SpawnError::Exec { program, source } if source.kind() == io::ErrorKind::NotFound => failure(
            FailureKind::NotFound,
            format!("{program}: not found"),
            Some("is it installed on that node?"),
        ),
        SpawnError::Exec { program, source } => {
            failure(FailureKind::NotExecutable, format!("{program}: {source}"), None)
        }
        SpawnError::Other(e) => other(e),
    }
}

fn other(error: &io::Error) -> Failure {
    failure(
        FailureKind::Other,
        format!("the program was not started: {error}"),
        None,
    )
}

fn tell(stream: &UnixStream, reply: &Reply) -> Result<(), Failure> {
    // The program runs even if its caller does not listen.
    if let Err(e) = frame::write(&mut &*stream, reply) {
        tracing::debug!("nobody hears that a run was started: {e}");
    }
    Ok(())
}
