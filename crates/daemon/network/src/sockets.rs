//! Moves sockets of the Internet families, with their connections.
//!
//! [`endpoints`] names the packets of a socket, [`leaving`] captures sockets at the source, and [`arriving`] rebuilds
//! them at the destination. The [datapath](crate::datapath) steers the packets.
//!
//! 1. The source *holds* the packets of all sockets that are open.
//! 2. It stops the threads, holds the packets of sockets that were opened in between, puts all sockets into *repair*,
//!    and reads them.
//! 3. The destination has made new sockets while the program still ran. Now they get the state of the old ones.
//! 4. After the commit the new sockets leave repair, the held packets are handed over, and the old sockets are closed
//!    with the old process.
//!
//! After an abort the old sockets leave repair, the process continues, and the held packets are released.
//!
//! No socket is read before its packets are held. Closing a socket in repair tells its peer nothing, whoever closes it.
//! Only one copy leaves repair, when the move is decided. If a daemon was killed, the next one finds the sockets of
//! stopped processes in repair, and the holds under the number of the move.

pub mod arriving;
mod callers;
mod connection;
pub mod endpoints;
pub mod error;
pub mod leaving;
mod place;
pub mod recovery;
mod taken;
pub mod windows;

use dunlin_process::descriptors::socket as image;
use dunlin_process::descriptors::socket::Socket;

use dunlin_sys::socket::What;
use dunlin_sys::socket::options::{self, SocketOption};
use dunlin_sys::socket::tcp::{Buffers, Finish};

/// The family, type and protocol of a socket, as socket(2) takes them.
fn what(socket: &Socket) -> What {
    What {
        family: socket.family,
        kind: socket.kind,
        protocol: socket.protocol,
    }
}

fn settable<'a>(options: impl IntoIterator<Item = &'a image::SocketOption>) -> Vec<SocketOption> {
    let one = |option: &image::SocketOption| SocketOption {
        level: option.level,
        name: option.name,
        value: option.value.to_vec(),
    };
    options.into_iter().map(one).collect()
}

/// The options that can only be set on a socket that has its final state, and that it does not have anyway.
fn late(options: &[image::SocketOption]) -> impl Iterator<Item = &image::SocketOption> {
    // The late options are the last ones.
    let early = options
        .iter()
        .rposition(|option| !options::is_late(option.level, option.name));
    options[early.map_or(0, |last| last + 1)..]
        .iter()
        .filter(|o| !options::is_untouched(o.level, o.name, &o.value))
}

fn finish(buffers: [u32; 3], options: &[image::SocketOption]) -> Finish {
    let [send, receive, locked] = buffers;
    Finish {
        buffers: Buffers { send, receive, locked },
        options: settable(late(options)),
    }
}
