//! Serves the connections of other nodes: each goes to the part of the daemon that its purpose names.

use crate::control;
use crate::node::Node;
use dunlin_peers::{Place, Visitor};
use dunlin_proto::control::Request;
use dunlin_proto::frame;
use dunlin_proto::peer::Purpose;
use std::io;
use std::net::TcpStream;
use std::sync::Arc;

/// Serves a connection that another node has opened, until it ends.
pub fn serve(node: &Arc<Node>, stream: TcpStream, place: Place) -> io::Result<()> {
    let Some(stream) = node.storage.roots.take_connection(stream)? else {
        return Ok(());
    };
    let visitor = node.tasks.peers.greet(stream, &place)?;
    let (hello, mut stream) = match visitor {
        Visitor::Member(hello, stream) => (hello, stream),
        Visitor::Newcomer(request, key, stream) => return node.tasks.consensus.serve_newcomer(&request, key, &stream),
    };
    match hello.purpose {
        Purpose::Rpc => node.tasks.peers.answer_all(hello.from, &mut stream),
        Purpose::Command(caller) => {
            let request: Request = frame::read(&mut stream)?;
            let last = control::forwarded(node, caller, &request, &mut |reply| frame::write(&mut &stream, &reply));
            frame::write(&mut stream, &last)
        }
        Purpose::Run(starter) => control::remote_run::serve(node, hello.from, starter, stream),
        Purpose::Relocation => {
            node.moves.router.serve(hello.from, stream);
            Ok(())
        }
        Purpose::State(id) => {
            node.moves.destination.take_state(hello.from, id, stream);
            Ok(())
        }
        Purpose::Segments => node.shm.segments.serve(hello.from, stream),
        Purpose::Pages(_) => node.tasks.images.serve(stream).map_err(io::Error::other),
    }
}
