//! Holds the descriptors of a message (SCM_RIGHTS) until the other side of the relay has delivered that message.

use dunlin_cluster::relay::Enclosure;
use dunlin_nest::{Entry, Nest, Record, Shelf};
use dunlin_peers::exports::check_limit;
use dunlin_proto::ids::Slot;
use dunlin_storage::roots::Root;
use dunlin_sys::mutex::lock;
use dunlin_sys::socket::unix;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::Range;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::sync::{Arc, Mutex};

/// Init keeps a socket with this record, in which the descriptors wait. Its own close(2) of one could wait for a user's FUSE server.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(super) struct PassedFdsRecord {
    pub relay: u64,
    /// The node that may fetch it.
    pub node: Slot,
    /// For whose limit it counts.
    pub owner: u32,
    /// The bytes that it belongs to.
    pub position: u64,
    pub length: u64,
}

impl Record for PassedFdsRecord {
    const KIND: &'static str = "relay-parcel";
    const VERSION: u16 = 1;
}

impl PassedFdsRecord {
    fn label(&self) -> String {
        format!("{}-{}", self.relay, self.position)
    }
}

pub(super) struct PassedFds {
    pub record: PassedFdsRecord,
    pub descriptors: Vec<OwnedFd>,
    /// Keeps the files that it has lent. It is locked during a request.
    pub lender: Mutex<Option<Root>>,
}

/// Those of all messages, by relay and position. No descriptor is closed under the lock, because that can block.
pub(super) struct PassedFdsTable {
    shelf: Shelf<PassedFdsRecord>,
    all: Mutex<BTreeMap<(u64, u64), Arc<PassedFds>>>,
}

impl PassedFdsTable {
    pub fn restore(nest: &Nest) -> io::Result<PassedFdsTable> {
        let table = PassedFdsTable {
            shelf: nest.shelf(),
            all: Mutex::default(),
        };
        for Entry { record, fds, .. } in table.shelf.all()? {
            let kept = fds
                .first()
                .map(|socket| unix::peek_stream(socket.as_fd()))
                .transpose()?
                .flatten();
            table.add(record, kept.map_or(Vec::new(), |(_, message)| message.descriptors));
        }
        Ok(table)
    }

    fn add(&self, record: PassedFdsRecord, descriptors: Vec<OwnedFd>) {
        let passed = Arc::new(PassedFds {
            record,
            descriptors,
            lender: Mutex::default(),
        });
        let _replaced = lock(&self.all).insert((record.relay, record.position), passed);
    }

    /// Adds or replaces those of a message. Only a new message can exceed the limit.
    pub fn hold(&self, record: PassedFdsRecord, descriptors: Vec<OwnedFd>) -> io::Result<()> {
        if self.get(record.relay, record.position).is_none() {
            let all = lock(&self.all);
            let owners = all
                .values()
                .flat_map(|it| it.descriptors.iter().map(|_| it.record.owner));
            check_limit(owners, record.owner, "descriptors in flight")?;
        }
        let (sending, keeping) = UnixStream::pair()?;
        unix::send(
            sending.as_fd(),
            &[0],
            &Vec::from_iter(descriptors.iter().map(AsFd::as_fd)),
            None,
        )?;
        self.shelf.keep(record.label(), &record, &[keeping.as_fd()])?;
        self.add(record, descriptors);
        Ok(())
    }

    pub fn get(&self, relay: u64, position: u64) -> Option<Arc<PassedFds>> {
        lock(&self.all).get(&(relay, position)).cloned()
    }

    fn within(&self, relay: u64, positions: Range<u64>) -> Vec<Arc<PassedFds>> {
        lock(&self.all)
            .range((relay, positions.start)..(relay, positions.end))
            .map(|(_, it)| it.clone())
            .collect()
    }

    /// What the other side of a stream must know of them.
    pub fn of(&self, relay: u64) -> Vec<Enclosure> {
        let enclose = |it: Arc<PassedFds>| Enclosure {
            position: it.record.position,
            length: it.record.length,
            descriptors: it.descriptors.len() as u8,
            ..Enclosure::default()
        };
        self.within(relay, 0..u64::MAX).into_iter().map(enclose).collect()
    }

    /// The relays that have any.
    pub fn relays(&self) -> BTreeSet<u64> {
        lock(&self.all).keys().map(|(relay, _)| *relay).collect()
    }

    /// Init closes its copies first, so that the last close is not its own.
    pub fn release(&self, relay: u64, positions: Range<u64>) -> io::Result<()> {
        for passed in self.within(relay, positions) {
            self.shelf.forget(passed.record.label())?;
            lock(&self.all).remove(&(relay, passed.record.position));
        }
        Ok(())
    }

    /// The same for a relay that has ended.
    pub fn release_all(&self, relay: u64) {
        dunlin_peers::failure::log("closing descriptors in flight", self.release(relay, 0..u64::MAX));
    }
}
