//! The daemon of a witness: a member that votes on who is a member, and gives leases. It has no nest and runs no programs.
//!
//! With a witness, a cluster of two nodes has a majority when one of them dies.

use super::membership::ENTER_EVERY;
use super::place::{Acceptor, StateDir, await_address};
use super::{DaemonError, io_error};
use crate::control::Visit;
use dunlin_peers::config::NodeConfig;
use dunlin_peers::config::make_private;
use dunlin_peers::consensus::{Consensus, HeartbeatThread};
use dunlin_peers::events::Events;
use dunlin_peers::failure::failure;
use dunlin_peers::members::Membership;
use dunlin_peers::timers::Timer;
use dunlin_peers::{Peers, Place, RequestHandlers, Visitor};
use dunlin_proto::control::{FailureKind, Reply, Request};
use dunlin_proto::frame;
use dunlin_proto::peer::Purpose;
use dunlin_sys::termination;
use rustix::event::{PollFd, PollFlags, poll};
use rustix::net::sockopt::socket_peercred;
use std::io;
use std::net::TcpStream;
use std::sync::Arc;

/// Runs until SIGTERM or SIGINT. Meanwhile the witness counts as silent, and as dead after some seconds.
pub fn run(config: NodeConfig) -> Result<(), DaemonError> {
    let place = StateDir::claim(&config.state_dir)?;
    let listener = await_address(config.listen)?;
    let terminated = termination::watch().map_err(io_error("catching SIGTERM"))?;
    make_private("disk_dir", &config.disk_dir).map_err(io_error("the witness's disk"))?;
    let (members, identity) = Membership::load(&config)?;
    let members = Arc::new(members);
    let events = Events::open(&config, &members);
    let peers = Arc::new(Peers::new(&config, members, &identity, dunlin_sys::random()));
    let started = HeartbeatThread::start()
        .and_then(|leases| Consensus::new(Arc::new(config.clone()), peers.clone(), leases, events.clone()));
    let consensus = started.map_err(io_error("voting"))?;
    let mut handlers = RequestHandlers::default();
    consensus.serve(&mut handlers);
    events.serve(&mut handlers);
    peers.serve(handlers);
    consensus.catch_up();
    consensus.start().map_err(io_error("voting"))?;
    let timer = Timer::new("enter").polls(ENTER_EVERY, peers.members.when_away());
    let serving = peers.clone();
    let acceptor = Acceptor::peers(listener, peers, move |stream, place| serve(&serving, stream, &place));
    let acceptor = acceptor.map_err(io_error("serving peers"))?;
    let entering = timer.run(&consensus, |consensus| {
        if consensus.is_away() {
            match consensus.enter() {
                Ok(()) => tracing::info!("the nodes count on this witness"),
                Err(error) => tracing::warn!(error = error.message, "the nodes do not count on this witness yet"),
            }
        }
    });
    entering.map_err(io_error("entering the cluster"))?;
    let control = Acceptor::control(place.control_socket()?, move |visit| answer(&consensus, visit));
    let control = control.map_err(io_error("serving control.sock"))?;
    tracing::info!("witness {} serves on {}", config.name, config.listen);
    while poll(&mut [PollFd::new(&terminated, PollFlags::IN)], None).is_err() {}
    control.stop();
    acceptor.stop();
    place.leave();
    Ok(())
}

/// Answers the command line. The only command for a witness is `dunlin leave`.
fn answer(consensus: &Consensus, visit: &Visit) -> io::Result<()> {
    let is_root = socket_peercred(&visit.stream)?.uid.is_root();
    let done = visit.request()?.and_then(|request| match request {
        Request::Leave if is_root => consensus.leave(),
        Request::Leave => Err(failure(
            FailureKind::Forbidden,
            "a witness votes for all users",
            Some("ask root"),
        )),
        _ => Err(failure(
            FailureKind::Invalid,
            "this machine is a witness, which only votes",
            Some("give the command on a node"),
        )),
    });
    frame::write(&mut &visit.stream, &done.map_or_else(Reply::Error, |()| Reply::Done))
}

fn serve(peers: &Peers, stream: TcpStream, place: &Place) -> io::Result<()> {
    match peers.greet(stream, place)? {
        Visitor::Member(hello, mut stream) if matches!(hello.purpose, Purpose::Rpc) => {
            peers.answer_all(hello.from, &mut stream)
        }
        // It runs no programs, and makes no tokens.
        Visitor::Member(..) | Visitor::Newcomer(..) => Ok(()),
    }
}
