//! Lets the bulk connections to one node use the link one after the other.
//!
//! Each process of a tree has a connection. If all sent at once, they would overflow the queue of the link. A client of the
//! program whose packet is dropped there waits 200 ms or more. And none would last long enough to measure the link.

use super::uplink::{OPEN_WINDOW_BYTES, Uplink};
use dunlin_sys::mutex::lock;
use dunlin_sys::socket::tcp::{self, Backlog};
use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, TcpStream};
use std::os::fd::{AsFd, AsRawFd, RawFd};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};

/// The next connection begins when the others have less than this to send. That keeps the link busy meanwhile.
const HANDOVER_BYTES: u32 = 192 << 10;
/// A connection has the link for so long at most, if another one waits.
const TURN: Duration = Duration::from_millis(100);
/// A connection that has begun no reply for so long holds nobody up. It may be broken.
const STALLED_AFTER: Duration = Duration::from_secs(1);
/// The kernel does not signal an acknowledgement.
const LOOK_EVERY: Duration = Duration::from_micros(250);

/// The outlets of this node.
#[derive(Default)]
pub(super) struct Outlets {
    by_peer: Mutex<BTreeMap<IpAddr, Weak<Outlet>>>,
    /// How many bytes were sent for faults. The bulk of all images gives way to them.
    pub(super) urgent_bytes: AtomicU64,
}

impl Outlets {
    pub(super) fn to(&self, peer: IpAddr) -> Arc<Outlet> {
        let mut all = lock(&self.by_peer);
        all.retain(|_, outlet| outlet.strong_count() > 0);
        let known = all.get(&peer).and_then(Weak::upgrade);
        let outlet = known.unwrap_or_else(|| {
            Arc::new(Outlet {
                uplink: Mutex::new(Uplink::new(self.urgent_bytes.load(Ordering::Relaxed))),
                senders: Mutex::default(),
                head: Mutex::default(),
            })
        });
        all.insert(peer, Arc::downgrade(&outlet));
        outlet
    }
}

/// The way to one node.
pub(super) struct Outlet {
    pub(super) uplink: Mutex<Uplink>,
    /// The connections that have bytes to send. The last one has the turn.
    senders: Mutex<Vec<Sender>>,
    /// Held by the connection whose turn comes next.
    head: Mutex<()>,
}

struct Sender {
    /// The descriptor of which `socket` is a copy.
    original: RawFd,
    socket: TcpStream,
    /// When its last reply began.
    began: Instant,
    /// The size of that reply, until it is written.
    announced_bytes: u32,
}

impl Outlet {
    /// Waits until a connection may send a reply of this size. Returns the backlog of all connections, with its own window.
    pub(super) fn begin(&self, socket: &TcpStream, announced_bytes: u32) -> io::Result<Backlog> {
        let original = socket.as_raw_fd();
        let has_turn = lock(&self.senders).last().is_none_or(|it| it.original == original);
        let head = (!has_turn).then(|| lock(&self.head));
        let until = Instant::now() + TURN;
        let others = loop {
            let (queued, announced) = self.of_others(original);
            // On a fast link, several threads are to encrypt at once.
            let counts_announced = queued > HANDOVER_BYTES / 4 || lock(&self.uplink).is_slow();
            let bytes = queued.saturating_add(if counts_announced { announced } else { 0 });
            if has_turn || bytes < HANDOVER_BYTES || Instant::now() > until {
                break queued;
            }
            std::thread::sleep(LOOK_EVERY);
        };
        let mut senders = lock(&self.senders);
        let known = senders.iter().position(|it| it.original == original);
        // Without a free descriptor, the others merely do not wait for this connection.
        let copy = known
            .map(|index| senders.remove(index).socket)
            .or_else(|| socket.try_clone().ok());
        senders.extend(copy.map(|socket| Sender {
            original,
            socket,
            began: Instant::now(),
            announced_bytes,
        }));
        drop((senders, head));
        let mut backlog = tcp::backlog(socket.as_fd())?;
        backlog.bytes = backlog.bytes.saturating_add(others);
        Ok(backlog)
    }

    /// Notes that the reply is written.
    pub(super) fn end(&self, socket: &TcpStream) {
        if let Some(sender) = lock(&self.senders)
            .iter_mut()
            .find(|it| it.original == socket.as_raw_fd())
        {
            sender.announced_bytes = 0;
        }
    }

    /// Must be called before a connection is closed.
    pub(super) fn leave(&self, socket: &TcpStream) {
        lock(&self.senders).retain(|it| it.original != socket.as_raw_fd());
    }

    /// The bytes of the other connections that wait for the link, and those that they are about to write.
    fn of_others(&self, own: RawFd) -> (u32, u32) {
        let (mut queued, mut announced) = (0u32, 0u32);
        lock(&self.senders).retain(|it| {
            if it.original == own {
                return true;
            }
            let backlog = tcp::backlog(it.socket.as_fd()).ok();
            let Some(backlog) = backlog.filter(|_| it.began.elapsed() < STALLED_AFTER) else {
                return false;
            };
            if backlog.window_bytes >= OPEN_WINDOW_BYTES {
                queued = queued.saturating_add(backlog.bytes);
                announced = announced.saturating_add(it.announced_bytes);
            }
            backlog.bytes > 0 || it.announced_bytes > 0
        });
        (queued, announced)
    }
}
