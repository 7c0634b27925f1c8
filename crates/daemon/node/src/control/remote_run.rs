//! `dunlin run --on`: a program of a caller here starts on another node.
//!
//! The two daemons pass the bytes of the caller's connection on, in both directions. So the program's own node serves the
//! run, as if the caller were there. Who the caller is, and his limits, are told by the daemon that he talks to.

use super::run;
use crate::launch::Launch;
use crate::node::Node;
use dunlin_nest::Bounds;
use dunlin_peers::failure::{failure, unreachable};
use dunlin_peers::patience::Patience;
use dunlin_process::files::FileRoot;
use dunlin_proto::control::{Failure, FailureKind, Reply, RunSpec};
use dunlin_proto::frame;
use dunlin_proto::ids::Slot;
use dunlin_proto::peer::{Purpose, Starter};
use dunlin_transport::Channel;
use std::io;
use std::net::Shutdown;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::sync::Arc;

/// Has the program start on the node `to`, and passes on what its caller and it say to each other. Returns when one of
/// them has gone.
pub fn start(node: &Node, launch: Launch, stream: &UnixStream, to: Slot) -> Result<(), Failure> {
    let Launch {
        starter,
        bounds,
        mut spec,
        is_by_root,
    } = launch;
    let peers = &node.tasks.peers;
    spec.takes_files &= !node.storage.roots.shares_all();
    peers.await_caches();
    let mut there = peers.open(to, Purpose::Run(starter)).map_err(|e| unreachable(&e))?;
    let asked = frame::write(&mut there, &(bounds, is_by_root)).and_then(|()| frame::write(&mut there, &spec));
    asked.map_err(|e| {
        let message = format!("node {} was lost before the program was started: {e}", peers.name(to));
        failure(
            FailureKind::Unreachable,
            message,
            Some("`dunlin ps` says whether it runs"),
        )
    })?;
    if let Err(error) = pass_on(&there, stream) {
        tracing::debug!(%error, "the caller of a run on another node is cut off");
    }
    Ok(())
}

/// Serves a run whose caller is on another node.
pub fn serve(node: &Arc<Node>, from: Slot, starter: Starter, mut stream: Channel) -> io::Result<()> {
    let _patience = Patience::lasting();
    let (bounds, is_by_root): (Bounds, bool) = frame::read(&mut stream)?;
    let spec: RunSpec = frame::read(&mut stream)?;
    let mut mounts = None;
    if spec.takes_files {
        match file_root(node, from) {
            Ok(namespace) => mounts = Some(namespace),
            Err(refused) => return frame::write(&mut stream, &Reply::Error(refused)),
        }
    }
    let files = if mounts.is_some() { from } else { node.slot() };
    let (ours, theirs) = UnixStream::pair()?;
    let passing = dunlin_sys::threads::spawn("remote-run", move || {
        // The run ends when its stream does, whatever the reason.
        let _ = pass_on(&stream, &theirs);
    })?;
    if let Err(refused) = run::serve(
        node,
        Launch {
            starter,
            bounds,
            spec,
            is_by_root,
        },
        (files, mounts),
        &ours,
    ) {
        frame::write(&mut &ours, &Reply::Error(refused))?;
    }
    drop(ours);
    let _ = passing.join();
    Ok(())
}

/// The mount namespace with the files of the caller's node.
fn file_root(node: &Node, from: Slot) -> Result<OwnedFd, Failure> {
    let root = node.storage.roots.open_anew(Some(from));
    let namespace = root.and_then(|root| root.namespace().try_clone_to_owned());
    namespace.map_err(|error| {
        let (here, there) = (&node.tasks.config.name, node.tasks.peers.name(from));
        let hint = format!("see `dunlin doctor` on {here}; with --leave-files, the program gets the files of {here}");
        failure(
            FailureKind::Other,
            format!("{here} cannot show the files of {there}: {error}"),
            Some(&hint),
        )
    })
}

/// Passes bytes on in both directions until both sides have ended, or one is lost.
fn pass_on(far: &Channel, near: &UnixStream) -> io::Result<()> {
    let (mut from_near, mut to_far) = (near.try_clone()?, far.clone());
    let upwards = dunlin_sys::threads::spawn("remote-run-in", move || {
        let _ = io::copy(&mut from_near, &mut to_far);
        let _ = to_far.shutdown(Shutdown::Write);
    })?;
    let copied = io::copy(&mut &*far, &mut &*near);
    // The caller gets nothing more, so there is no reason to wait for his input.
    let _ = near.shutdown(Shutdown::Both);
    let _ = upwards.join();
    copied.map(drop)
}
