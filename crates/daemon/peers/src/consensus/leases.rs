//! What holds and gives this node's leases: init, or the process itself if it is a witness.

use crate::timers;
use dunlin_cluster::lease::{Plan, Silence};
use dunlin_nest::Nest;
use dunlin_nest::init::beats::{Beats, Outside};
use dunlin_proto::ids::Slot;
use dunlin_proto::members::Secret;
use std::fs::File;
use std::io;
use std::net::UdpSocket;

/// The thread that sends and answers heartbeats. See `dunlin_cluster::lease`.
pub enum HeartbeatThread {
    /// Init has it, so a daemon may end without the node's death.
    Init(Nest),
    /// This process has it. It runs no programs, so it needs no fence.
    Own(Beats),
}

impl HeartbeatThread {
    /// Starts the thread in this process.
    pub fn start() -> io::Result<HeartbeatThread> {
        let (heartbeats, run) = Beats::new(|_| {});
        timers::spawn("beats", run)?;
        Ok(HeartbeatThread::Own(heartbeats))
    }

    /// Begins to send and answer heartbeats.
    pub(super) fn begin(&self, slot: Slot, secret: Secret, socket: UdpSocket) -> io::Result<()> {
        match self {
            HeartbeatThread::Init(nest) => nest.begin_beats(slot, secret, &socket),
            HeartbeatThread::Own(heartbeats) => {
                socket.set_nonblocking(true)?;
                let fence = File::options().write(true).open("/dev/null")?;
                heartbeats.begin(
                    slot,
                    Outside {
                        socket,
                        fence,
                        groups: None,
                        secret,
                    },
                );
                Ok(())
            }
        }
    }

    /// Follows a new view.
    pub(super) fn adopt(&self, plan: Plan) -> io::Result<()> {
        match self {
            HeartbeatThread::Init(nest) => nest.adopt_plan(plan),
            HeartbeatThread::Own(heartbeats) => {
                heartbeats.with(|leases, now| leases.adopt(now, plan));
                Ok(())
            }
        }
    }

    /// Notes that this node has accepted a view in a vote, and does not know whether it was decided.
    pub(super) fn accepted_view(&self) -> io::Result<()> {
        match self {
            HeartbeatThread::Init(nest) => nest.accepted_view(),
            HeartbeatThread::Own(heartbeats) => {
                heartbeats.with(|leases, now| leases.accepted(now));
                Ok(())
            }
        }
    }

    /// See [`Beats::refuse`].
    pub(super) fn refuse(&self, view: u64, nodes: Vec<Slot>, is_known: bool) -> io::Result<Vec<Slot>> {
        match self {
            HeartbeatThread::Init(nest) => nest.refuse_leases(view, nodes, is_known),
            HeartbeatThread::Own(heartbeats) => Ok(heartbeats.refuse(view, nodes, is_known)),
        }
    }

    /// See [`Beats::silence`].
    pub(super) fn silence(&self, nodes: Vec<Slot>) -> io::Result<Vec<Silence>> {
        match self {
            HeartbeatThread::Init(nest) => nest.silence(nodes),
            HeartbeatThread::Own(heartbeats) => Ok(heartbeats.silence(&nodes)),
        }
    }
}
