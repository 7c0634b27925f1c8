//! What the three kinds of unix sockets have in common.

pub(super) mod courier;

use crate::Relays;
use crate::messages::CloseRelay;
use crate::readers::Readers;
use crate::relay::export::RelayExport;
use crate::relay::proxy::Proxy;
use crate::relay::pump;
use crate::transfer::WIDE_BYTES;
use dunlin_cluster::relay::Near;
use dunlin_peers::watcher::readiness;
use dunlin_sys::socket::unix::{Relations, diagnosis_beside, relations};
use rustix::buffer::spare_capacity;
use rustix::event::PollFlags;
use rustix::net::{RecvFlags, recv};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::{Arc, OnceLock};

/// Looks at the programs' end by sock_diag(7). A descriptor of it would keep it open.
#[derive(Default)]
pub(super) struct NearSocket {
    diagnosis: OnceLock<OwnedFd>,
}

impl NearSocket {
    /// Starts the pump.
    pub fn start(&self, relays: &Relays, proxy: Arc<Proxy>) -> io::Result<()> {
        self.diagnosis(&proxy)?;
        pump::start(relays, Readers::of(proxy.near), proxy)
    }

    fn diagnosis(&self, proxy: &Proxy) -> io::Result<&OwnedFd> {
        match self.diagnosis.get() {
            Some(diagnosis) => Ok(diagnosis),
            None => diagnosis_beside(proxy.far.as_fd()).map(|new| self.diagnosis.get_or_init(|| new)),
        }
    }

    /// `None` if it is closed.
    pub fn find(&self, proxy: &Proxy) -> io::Result<Option<Relations>> {
        let diagnosis = self.diagnosis(proxy)?;
        let look = || relations(diagnosis.as_fd(), proxy.near.number);
        // A socket that is being closed looks shut down, and then empty. It is not found a second time.
        let confirm = |found: Relations| match found.shutdown & 3 {
            3 => look().map(|_| found),
            _ => Ok(found),
        };
        match look().and_then(confirm) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            found => found.map(Some),
        }
    }
}

pub(super) fn near(found: &Relations, unread: u64) -> Near {
    let shutdown = (found.shutdown & 1 != 0, found.shutdown & 2 != 0);
    Near { unread, shutdown }
}

/// The close of a connection with unread bytes gives its peer an error.
pub(super) fn has_read_all(proxy: &Proxy) -> bool {
    readiness(&proxy.far).is_ok_and(|ready| ready & (PollFlags::HUP | PollFlags::ERR) == PollFlags::HUP)
}

/// First removes the bytes whose copies were read just before the close. They would reset the peer.
pub(super) fn close(relays: &Relays, export: &RelayExport, request: &CloseRelay) {
    if request.has_read_all && export.is_exclusive() {
        let mut bytes = Vec::with_capacity(WIDE_BYTES);
        let _ = recv(&export.fd, spare_capacity(&mut bytes), RecvFlags::DONTWAIT);
    }
    export.close(relays);
}
