//! Serves the connections of other nodes: each goes to the part of the daemon that its purpose names.

use crate::control;
use crate::node::Node;
use dunlin_network::datapath::{announce, gateway};
use dunlin_peers::{Place, RequestHandlers, Visitor};
use dunlin_proto::control::Request;
use dunlin_proto::frame;
use dunlin_proto::peer::Purpose;
use std::io;
use std::net::TcpStream;
use std::sync::Arc;

/// Serves a connection that another node has opened, until it ends.
pub fn serve(node: &Arc<Node>, stream: TcpStream, place: Place) -> io::Result<()> {
    let Some(stream) = node.roots.take_connection(stream)? else {
        return Ok(());
    };
    let visitor = node.peers.greet(stream, &place)?;
    let (hello, mut stream) = match visitor {
        Visitor::Member(hello, stream) => (hello, stream),
        Visitor::Newcomer(request, key, stream) => return node.consensus.serve_newcomer(&request, key, &stream),
    };
    match hello.purpose {
        Purpose::Rpc => node.peers.answer_all(hello.from, &mut stream),
        Purpose::Command(caller) => {
            let request: Request = frame::read(&mut stream)?;
            let last = control::forwarded(node, caller, &request, &mut |reply| frame::write(&mut &stream, &reply));
            frame::write(&mut stream, &last)
        }
        Purpose::Run(starter) => control::remote_run::serve(node, hello.from, starter, stream),
        Purpose::Relocation => {
            node.router.serve(hello.from, stream);
            Ok(())
        }
        Purpose::State(id) => {
            node.destination.take_state(hello.from, id, stream);
            Ok(())
        }
        Purpose::Segments => node.segments.serve(hello.from, stream),
        Purpose::Pages(_) => node.images.serve(stream).map_err(io::Error::other),
    }
}

/// Adds all other requests that this node answers.
pub fn handlers(node: &Arc<Node>, mut handlers: RequestHandlers) -> RequestHandlers {
    node.locator.serve(&mut handlers);
    node.consensus.serve(&mut handlers);
    node.events.serve(&mut handlers);
    node.signals.serve(&mut handlers);
    node.ipc.serve(&mut handlers);
    node.arrivals.serve_peers(&mut handlers);
    node.failover.serve_peers(&mut handlers);
    node.queues.serve(&mut handlers);
    node.segments.serve_peers(&mut handlers);
    node.relays.serve_peers(&mut handlers);
    node.balance.serve(&mut handlers);
    announce::serve_peers(&node.datapath, &node.peers, &mut handlers);
    gateway::serve_peers(&node.datapath, &mut handlers);
    if let Some(ports) = &node.ports {
        ports.serve_peers(&mut handlers);
    }
    node.serve(&mut handlers);
    control::serve_peers(node, &mut handlers);
    handlers
}
