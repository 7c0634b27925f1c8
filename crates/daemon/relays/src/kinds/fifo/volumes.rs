//! Keeps the users of a named pipe in a volume on one node. Each kernel has its own pipe, so they would never meet.

use crate::Relays;
use crate::openers::Opener;
use dunlin_files::control::SocketVerdict;
use dunlin_peers::{RequestHandlers, request};
use dunlin_process::files::proc_fd;
use dunlin_proto::volumes::VolumeId;
use dunlin_sys::holders::{self, Access};
use dunlin_sys::mutex::lock;
use dunlin_tasks::processes::census;
use rustix::fs::OFlags;
use rustix::io::Errno;
use serde::{Deserialize, Serialize};
use std::os::fd::AsFd;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// How long an opener waits for the answers, and for the users of another node to leave.
const PATIENCE: Duration = Duration::from_secs(1);
const MAX_PAUSE_MS: u64 = 100;

/// Asks whether a program of a node has this pipe open, or is opening it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct IsFifoUsed {
    volume: VolumeId,
    file: u64,
}

request!(IsFifoUsed, "fifo-used", bool);

/// The threads that ask the other nodes, or have just done so. Of two that ask at once, at least one sees the other.
#[derive(Default)]
pub(crate) struct VolumeOpeners(Mutex<Vec<(IsFifoUsed, Opener)>>);

pub(crate) fn serve(relays: &Arc<Relays>, handlers: &mut RequestHandlers) {
    handlers.add(relays, |relays, _, pipe: IsFifoUsed| {
        // An opener becomes a holder, so the openers are looked at first.
        let is_coming = lock(&relays.volume_openers.0)
            .iter()
            .any(|it| it.0 == pipe && it.1.may_be_opening());
        // Nothing tells of the users of a plain directory. The lookup asks for the view, and the opener comes again.
        Ok(is_coming || is_held(relays, pipe) == Some(true) || relays.roots.is_plain(pipe.volume))
    });
}

/// The two copies of a moving process do not count, because either may be the one that goes.
fn is_held(relays: &Relays, pipe: IsFifoUsed) -> Option<bool> {
    let file = relays.roots.file_in_volume(pipe.volume, pipe.file).ok()?;
    if holders::descriptions(file.as_fd(), Access::Any) == Some(0) {
        return Some(false);
    }
    let (id, all) = (holders::identify(proc_fd(&file))?, census::all(&relays.nest));
    let (moving, settled): (Vec<_>, Vec<_>) = all.into_iter().partition(|it| (relays.is_unsettled)(it.1));
    let exempt = moving.into_iter().map(|it| it.0).chain([std::process::id() as i32]);
    // The kernel also counts a thread that waits in open(2).
    Some(
        match holders::count(
            file.as_fd(),
            Access::Any,
            &Vec::from_iter(holders::descriptors_of(exempt, id)),
        ) {
            Some(others) => others.descriptions > 0,
            None => holders::descriptors_of(settled.into_iter().map(|it| it.0), id)
                .next()
                .is_some(),
        },
    )
}

/// Lets the open(2) of a thread fail with EBUSY while another node uses the pipe.
pub(crate) fn before_open(
    relays: &Relays,
    thread: i32,
    (volume, file): (VolumeId, u64),
    flags: OFlags,
) -> SocketVerdict {
    if flags.contains(OFlags::PATH) {
        return SocketVerdict::Local;
    }
    let (pipe, openers, began) = (IsFifoUsed { volume, file }, &relays.volume_openers.0, Instant::now());
    lock(openers).retain(|it| it.1.thread != thread && it.1.may_be_opening());
    loop {
        lock(openers).push((pipe, Opener::new(thread, flags)));
        let replies = relays.peers.ask_others(&pipe, PATIENCE);
        let Some((node, _)) = replies.into_iter().find(|it| matches!(it.1, Ok(true))) else {
            return SocketVerdict::Local;
        };
        lock(openers).retain(|it| it.1.thread != thread);
        if began.elapsed() > PATIENCE {
            let node = relays.peers.name(node);
            tracing::warn!(thread, inode = file, %node,
                "a program cannot open a named pipe in a volume that another node uses; hint: move it to that node");
            return SocketVerdict::Failed(Errno::BUSY.raw_os_error());
        }
        std::thread::sleep(Duration::from_millis(dunlin_sys::random() % MAX_PAUSE_MS));
    }
}
