//! Converts TCP connections between the kernel's form and the one that is sent to another node.

use dunlin_process::descriptors::socket as image;
use dunlin_sys::socket::tcp::{self, State};
use std::io;

/// Converts a captured connection to the form that is sent.
pub(super) fn to_image(c: tcp::Connection) -> image::Connection {
    image::Connection {
        state: c.state as u8,
        receive_from: c.receive_from,
        received: c.received,
        send_from: c.send_from,
        sending: c.sending,
        unsent: c.unsent,
        fin_unsent: c.fin_unsent,
        window: c.window,
        mss: c.mss,
        sack: c.sack,
        scales: c.scales,
        timestamp: c.timestamp,
        deaf: c.deaf,
    }
}

/// Converts a connection from another node. Fails if its state is not that of a connection.
pub(super) fn from_image(c: &image::Connection) -> io::Result<tcp::Connection> {
    with_queues(c, c.received.clone(), c.sending.clone())
}

/// The same for a step that does not need both queues, which may be long.
pub(super) fn with_queues(c: &image::Connection, received: Vec<u8>, sending: Vec<u8>) -> io::Result<tcp::Connection> {
    let state = State::of(c.state).filter(|state| state.is_connected());
    Ok(tcp::Connection {
        state: state.ok_or(io::ErrorKind::InvalidData)?,
        receive_from: c.receive_from,
        received,
        send_from: c.send_from,
        sending,
        unsent: c.unsent,
        fin_unsent: c.fin_unsent,
        window: c.window,
        mss: c.mss,
        sack: c.sack,
        scales: c.scales,
        timestamp: c.timestamp,
        deaf: c.deaf,
    })
}

/// A connection that is only made to be reset, with these unread bytes. Its sequence numbers do not matter.
pub(super) fn to_reset(received: Vec<u8>, window: u32, mss: u32) -> tcp::Connection {
    tcp::Connection {
        state: State::Established,
        receive_from: 1,
        received,
        send_from: 1,
        sending: Vec::new(),
        unsent: 0,
        fin_unsent: false,
        window: [0, window, window, window, 1],
        mss,
        sack: false,
        scales: None,
        timestamp: None,
        deaf: false,
    }
}
