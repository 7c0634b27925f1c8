//! The standard streams of runs, on whichever node their processes are. See docs/design/relays.md.
//!
//! A stream is a pipe at the run's origin ([`dunlin_runs`]). Any other node has a proxy of it ([`crate`]). A
//! terminal is two such pipes, and a console on each node ([`terminals`]).

mod handover;
mod logs;
pub mod requests;
mod terminals;

use crate::Relays;
use crate::messages::OpenStream;
use dunlin_peers::failure::failure;
use dunlin_peers::{Peers, RequestHandlers};
use dunlin_process::relaying::{Inode, Role};
use dunlin_proto::control::{FailureKind, RunRow};
use dunlin_proto::ids::{RunId, Slot};
use dunlin_proto::stream::{StreamKind, StreamRef};
use dunlin_runs::catalog::Catalog;
use dunlin_runs::logs::{Logs, Reader};
use dunlin_runs::{Runs, RunsSubsystem};
use dunlin_tasks::Tasks;
use requests::SettleRun;
use rustix::fs::{FileType, fstat};
use rustix::pipe::{PipeFlags, pipe_with};
use std::collections::BTreeSet;
use std::io;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::sync::Arc;
use std::time::Duration;

pub use terminals::Terminals;

/// How long the reader of a log waits for another node, and for the disk.
const COMPLETE_WITHIN: Duration = Duration::from_secs(3);

/// Finds the pipes of runs.
pub struct Streams {
    peers: Arc<Peers>,
    runs: Arc<Runs>,
    logs: Arc<Logs>,
    catalog: Arc<Catalog>,
    relays: Arc<Relays>,
}

/// Connects the pipes and the terminals of runs with the relays.
pub(crate) fn build(tasks: &Arc<Tasks>, runs: &RunsSubsystem, relays: Arc<Relays>) -> (Arc<Streams>, Arc<Terminals>) {
    let RunsSubsystem {
        runs,
        logs,
        catalog,
        consoles,
        ..
    } = runs;
    let of_pipes = Arc::downgrade(runs);
    relays.make_room_by(Box::new(move |inode| {
        if let Some(runs) = of_pipes.upgrade()
            && let Some(stream) = runs.stream_of(inode)
        {
            runs.make_room(stream.run);
        }
    }));
    let streams = Arc::new(Streams {
        peers: tasks.peers.clone(),
        runs: runs.clone(),
        logs: logs.clone(),
        catalog: catalog.clone(),
        relays: relays.clone(),
    });
    let terminals = Terminals::new(tasks, runs.clone(), streams.clone(), relays, consoles.clone());
    (streams, terminals)
}

impl Streams {
    pub(crate) fn serve_peers(self: &Arc<Self>, handlers: &mut RequestHandlers) {
        self.serve_logs(handlers);
        self.serve_handover(handlers);
        handlers.add(self, |streams, from, request: OpenStream| {
            let export = |fd| streams.relays.export_stream(from, &request, fd).map(|()| true);
            let opened = streams.open_here(request.stream, request.role);
            let exported = opened.and_then(|fd| fd.map_or(Ok(false), export));
            exported.map_err(|error| failure(FailureKind::Other, error.to_string(), None))
        });
        handlers.add(self, |streams, _, SettleRun { run }| {
            // What is late is still delivered.
            let _ = streams
                .relays
                .settle_streams(|stream, role| stream.run == run && role.writes());
            Ok(())
        });
    }

    /// The stream whose pipe or proxy a descriptor is.
    pub fn identify(&self, fd: BorrowedFd<'_>) -> Option<StreamRef> {
        let stat = fstat(fd).ok()?;
        let inode = (FileType::from_raw_mode(stat.st_mode) == FileType::Fifo).then_some(Inode {
            number: stat.st_ino,
            owner: stat.st_uid,
            is_socket: false,
        })?;
        let stream = self
            .runs
            .stream_of_pipe(inode)
            .or_else(|| self.relays.stream_of(inode))?;
        // A named pipe may have the same inode number.
        (Some(stat.st_dev) == pipe_device()).then_some(stream)
    }

    /// Opens an end of a stream's pipe, with a description of its own. If the stream has ended, the other end is closed.
    pub fn open(&self, stream: StreamRef, role: Role) -> io::Result<OwnedFd> {
        let opened = match stream.run.origin == self.peers.own() || self.spread_run(stream).is_some() {
            true => self.open_here(stream, role)?,
            false => self.relays.connect_stream(stream, role)?,
        };
        if let Some(fd) = opened {
            return Ok(fd);
        }
        let (reading, writing) = pipe_with(PipeFlags::CLOEXEC)?;
        Ok(if role.reads() { reading } else { writing })
    }

    /// `None` if the stream has ended.
    fn open_here(&self, stream: StreamRef, role: Role) -> io::Result<Option<OwnedFd>> {
        if let Some(row) = self.spread_run(stream).filter(|_| role.writes()) {
            return self.runs.foster(&row, stream.stream);
        }
        let pipe = match (stream.stream, role.reads()) {
            (StreamKind::Stdin | StreamKind::Tty, true) => StreamKind::Stdin,
            (StreamKind::Stdout | StreamKind::Tty, false) => StreamKind::Stdout,
            (StreamKind::Stderr, false) => StreamKind::Stderr,
            _ => return Err(io::ErrorKind::InvalidInput.into()),
        };
        self.runs.run_of(stream)?.map_or(Ok(None), |run| run.pipes().open(pipe))
    }

    /// The run of an output that each node logs itself.
    fn spread_run(&self, stream: StreamRef) -> Option<RunRow> {
        let is_output = matches!(stream.stream, StreamKind::Stdout | StreamKind::Stderr);
        self.catalog.get(stream.run).filter(|row| row.is_spread && is_output)
    }

    /// Returns when the origin has all that was written to these streams here, and knows what was read.
    pub fn settle(&self, streams: &BTreeSet<StreamRef>) -> io::Result<()> {
        self.relays.settle_streams(|stream, _| streams.contains(&stream))
    }

    /// The other nodes that use a run of this one.
    fn nodes_of(&self, run: RunId) -> Vec<Slot> {
        let pipes = self.runs.run(run).map(|run| run.pipes().inodes()).unwrap_or_default();
        self.relays.users_of(|inode| pipes.iter().any(|(_, its)| *its == inode))
    }

    /// Waits until a log has all that was written to its run before this call, on any node that answers.
    fn complete(&self, log: &Reader) {
        // The last output of a run that is over may still be queued.
        let Some(run) = self.runs.by_nonce(log.nonce()) else {
            return log.wait_for_end(COMPLETE_WITHIN);
        };
        let request = SettleRun { run: run.id() };
        self.peers.ask_each(&self.nodes_of(run.id()), &request, COMPLETE_WITHIN);
        run.pipes().drain();
    }
}

/// The device of all unnamed pipes. fstatfs(2) would ask the FUSE server of a named one.
fn pipe_device() -> Option<u64> {
    static DEVICE: std::sync::OnceLock<u64> = std::sync::OnceLock::new();
    if DEVICE.get().is_none() {
        let _ = DEVICE.set(fstat(io::pipe().ok()?.0).ok()?.st_dev);
    }
    DEVICE.get().copied()
}

/// What a process does with a standard stream that is a pipe.
pub fn role_of(stream: StreamKind) -> Role {
    match stream {
        StreamKind::Stdin => Role::Reader,
        _ => Role::Writer,
    }
}
