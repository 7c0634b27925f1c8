//! Remembers the empty datagrams of the queues that were read. The kernel marks a datagram that was peeked at, and a peek with an
//! offset skips an empty one with that mark (`__skb_try_recv_from_queue`).

use super::{SOL, Waiting, queued_bytes};
use crate::mutex::lock;
use crate::socket::marks::Mark;
use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io;
use std::os::fd::BorrowedFd;
use std::sync::Mutex;

/// How many queues are remembered. That of the oldest socket goes first.
const MAX_QUEUES: usize = 256;

/// By SO_COOKIE, which no second socket gets.
static SEEN: Mutex<BTreeMap<u64, Seen>> = Mutex::new(BTreeMap::new());

struct Seen {
    memory_bytes: u32,
    /// Of all datagrams.
    digests: Vec<u64>,
    /// With their positions.
    empty: Vec<(usize, Waiting)>,
}

/// Adds the marked datagrams to the `visible` ones. `head` is the first of the queue, which is always visible.
pub(super) fn complete(
    socket: BorrowedFd<'_>,
    head: Option<&Waiting>,
    mut visible: Vec<Waiting>,
) -> io::Result<Vec<Waiting>> {
    const SO_COOKIE: i32 = 57;
    let mut cookie = [0; 8];
    crate::socket::get(socket, SOL, SO_COOKIE, &mut cookie)?;
    let (cookie, memory_bytes) = (u64::from_ne_bytes(cookie), queued_bytes(socket)?);
    let mut all = lock(&SEEN);
    if let Some(seen) = all
        .get(&cookie)
        .filter(|seen| head.is_some_and(|head| seen.may_follow(head)))
    {
        if visible.len() + seen.empty.len() == seen.digests.len() {
            seen.empty
                .iter()
                .for_each(|(at, empty)| visible.insert(*at, empty.clone()));
        }
        let is_same = memory_bytes == seen.memory_bytes && visible.iter().map(digest).eq(seen.digests.iter().copied());
        return if is_same {
            Ok(visible)
        } else {
            Err(io::ErrorKind::WouldBlock.into())
        };
    }
    let was_seen = Mark::SeenEmpty.is_on(socket)?;
    // An earlier daemon has read the queue, or this one has forgotten it.
    if all.remove(&cookie).is_none() && was_seen && head.is_some() {
        return Err(io::ErrorKind::WouldBlock.into());
    }
    let empty = visible.iter().enumerate().skip(1).filter(|(_, it)| it.bytes.is_empty());
    let empty: Vec<_> = empty.map(|(at, it)| (at, it.clone())).collect();
    let is_seen = !empty.is_empty();
    (is_seen != was_seen)
        .then(|| Mark::SeenEmpty.set(socket, is_seen))
        .transpose()?;
    if is_seen {
        if all.len() == MAX_QUEUES {
            all.pop_first();
        }
        let digests = visible.iter().map(digest).collect();
        all.insert(
            cookie,
            Seen {
                memory_bytes,
                digests,
                empty,
            },
        );
    }
    Ok(visible)
}

impl Seen {
    /// Whether one of the empty datagrams may still wait in a queue that begins with `head`.
    fn may_follow(&self, head: &Waiting) -> bool {
        self.empty
            .last()
            .is_some_and(|(last, _)| self.digests[..=*last].contains(&digest(head)))
    }
}

fn digest(datagram: &Waiting) -> u64 {
    let mut hasher = DefaultHasher::new();
    (datagram.from, &datagram.bytes).hash(&mut hasher);
    hasher.finish()
}

#[cfg(test)]
mod tests {
    use super::super::{SO_PEEK_OFF, queue};
    use super::*;
    use std::net::UdpSocket;
    use std::os::fd::AsFd;

    /// A socket in which a datagram waits, and an empty one behind it.
    fn filled() -> UdpSocket {
        let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
        for bytes in [&b"first"[..], b""] {
            let before = queued_bytes(socket.as_fd()).unwrap();
            socket.send_to(bytes, socket.local_addr().unwrap()).unwrap();
            while queued_bytes(socket.as_fd()).unwrap() == before {}
        }
        socket
    }

    fn count(socket: &UdpSocket) -> Result<usize, io::ErrorKind> {
        queue(socket.as_fd(), false)
            .map(|all| all.len())
            .map_err(|it| it.kind())
    }

    #[test]
    fn a_forgotten_queue_is_refused_until_it_is_empty() {
        let socket = filled();
        assert_eq!([count(&socket), count(&socket)], [Ok(2); 2]);
        lock(&SEEN).clear();
        assert_eq!(count(&socket), Err(io::ErrorKind::WouldBlock));
        assert_eq!([(); 2].map(|()| socket.recv(&mut [0; 9]).unwrap()), [5, 0]);
        assert_eq!(count(&socket), Ok(0));
        assert!(!Mark::SeenEmpty.is_on(socket.as_fd()).unwrap());
    }

    #[test]
    fn a_queue_with_a_peek_offset_is_refused() {
        let socket = filled();
        crate::socket::set_word(socket.as_fd(), SOL, SO_PEEK_OFF, 0).unwrap();
        assert_eq!([(); 2].map(|()| socket.peek(&mut [0; 9]).unwrap()), [5, 0]);
        assert_eq!(count(&socket), Err(io::ErrorKind::WouldBlock));
    }
}
