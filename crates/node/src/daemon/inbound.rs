//! Serves the connections of other nodes: each goes to the part of the daemon that its purpose names.

use crate::control;
use crate::network::edge::{announce, gateway};
use crate::node::Node;
use crate::peers::{Place, Services, Visitor};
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
        Visitor::Newcomer(request, key, stream) => return node.admission.serve_newcomer(&request, key, &stream),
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
pub fn services(node: &Arc<Node>, mut services: Services) -> Services {
    node.directory.serve(&mut services);
    node.admission.serve(&mut services);
    node.events.serve(&mut services);
    node.signals.serve(&mut services);
    node.ipc.serve(&mut services);
    node.arrivals.serve_peers(&mut services);
    node.heirs.serve_peers(&mut services);
    node.queues.serve(&mut services);
    node.segments.serve_peers(&mut services);
    node.relays.serve_peers(&mut services);
    node.balance.serve(&mut services);
    announce::serve_peers(&node.edge, &node.peers, &mut services);
    gateway::serve_peers(&node.edge, &mut services);
    if let Some(ports) = &node.ports {
        ports.serve_peers(&mut services);
    }
    node.serve(&mut services);
    control::serve_peers(node, &mut services);
    services
}
