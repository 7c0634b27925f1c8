//! The connections that other nodes have opened, and a limit for those whose callers have not proved yet who they are.
//!
//! Anybody who reaches the port can open one. If there are too many, the oldest is closed: a daemon proves itself within
//! milliseconds, so whoever holds connections open without doing so loses his own.

use dunlin_proto::ids::Slot;
use dunlin_sys::mutex::lock;
use std::collections::BTreeMap;
use std::io;
use std::net::{Shutdown, TcpStream};
use std::sync::{Arc, Mutex};

/// How many unproven connections there may be.
const MAX_UNPROVEN: usize = 256;

#[derive(Debug, Default)]
struct Open {
    last: u64,
    unproven: BTreeMap<u64, TcpStream>,
    proven: BTreeMap<u64, (Slot, TcpStream)>,
}

/// The open connections.
#[derive(Debug, Default)]
pub struct Entrance(Arc<Mutex<Open>>);

/// The entry of one connection. Drop it when the connection ends.
#[derive(Debug)]
pub struct Place {
    open: Arc<Mutex<Open>>,
    number: u64,
}

impl Entrance {
    /// Enters a new connection, and closes the oldest unproven one if there are too many.
    pub fn enter(&self, stream: &TcpStream) -> io::Result<Place> {
        let stream = stream.try_clone()?;
        let mut open = lock(&self.0);
        open.last += 1;
        let number = open.last;
        open.unproven.insert(number, stream);
        if open.unproven.len() > MAX_UNPROVEN
            && let Some((_, oldest)) = open.unproven.pop_first()
        {
            // It fails if the caller has closed the connection first.
            let _ = oldest.shutdown(Shutdown::Both);
        }
        Ok(Place {
            open: self.0.clone(),
            number,
        })
    }

    /// Closes the connections of nodes that are no members any more.
    pub fn close_others(&self, is_member: impl Fn(Slot) -> bool) {
        for (slot, stream) in lock(&self.0).proven.values() {
            if !is_member(*slot) {
                // It fails if the connection is closed already.
                let _ = stream.shutdown(Shutdown::Both);
            }
        }
    }
}

impl Place {
    /// Notes which node has opened the connection.
    pub fn belongs_to(&self, slot: Slot) {
        let mut open = lock(&self.open);
        if let Some(stream) = open.unproven.remove(&self.number) {
            open.proven.insert(self.number, (slot, stream));
        }
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        let mut open = lock(&self.open);
        open.unproven.remove(&self.number);
        open.proven.remove(&self.number);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Read;
    use std::net::TcpListener;

    #[test]
    fn the_oldest_connection_makes_room_for_a_new_one() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let entrance = Entrance::default();
        let connect = || {
            let near = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
            (near, listener.accept().unwrap().0)
        };
        let proven = connect();
        let place = entrance.enter(&proven.1).unwrap();
        place.belongs_to(Slot(2));
        let mut held: Vec<_> = (0..=MAX_UNPROVEN)
            .map(|_| {
                let (near, far) = connect();
                (entrance.enter(&far).unwrap(), near, far)
            })
            .collect();
        assert_eq!(held[0].1.read(&mut [0; 1]).unwrap(), 0, "the oldest is closed");
        for open in [&proven.0, &held[1].1, &held[MAX_UNPROVEN].1] {
            open.set_nonblocking(true).unwrap();
            assert_eq!(
                (&*open).read(&mut [0; 1]).unwrap_err().kind(),
                io::ErrorKind::WouldBlock
            );
        }
        proven.0.set_nonblocking(false).unwrap();
        entrance.close_others(|slot| slot != Slot(2));
        assert_eq!(
            (&proven.0).read(&mut [0; 1]).unwrap(),
            0,
            "its node is no member any more"
        );
    }
}
