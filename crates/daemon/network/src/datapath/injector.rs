//! Delivers packets into a nest that were received on another node, so that the nest's kernel treats them as received.
//!
//! They are sent from the machine's end of the nest's network device. They are not steered again, because that was done
//! when they came in.

use crate::datapath::{Datapath, Inner, devices};
use dunlin_process::descriptors::internet::is_loopback;
use dunlin_sys::mutex::lock;
use dunlin_sys::namespace;
use dunlin_sys::socket::callers::{Caller, OnDuty};
use dunlin_sys::socket::wire::{self, Frames, Loop};
use dunlin_sys::steer::networks::MAC;
use std::io;
use std::os::fd::BorrowedFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

/// Delivers packets into one nest.
#[derive(Debug)]
pub struct Injector {
    frames: Frames,
    /// The MAC address of the nest's end of the device.
    mac: [u8; 6],
    mtu: usize,
    identity: AtomicU32,
}

/// A [`Injector`] with the porter. Through it, connections from other nodes get into the queues of listening sockets.
pub struct Entrance {
    datapath: Arc<Inner>,
    injector: Injector,
    around: Loop,
    /// The porter on the devices of a private network. The nest has one for all its entrances.
    own_porter: Option<OnDuty>,
}

/// The attached porter, and how many entrances use it. The kernel attaches a program to a device only once, and several
/// moves may have an entrance at the same time.
#[derive(Debug, Default)]
pub(crate) struct Duty {
    entrances: usize,
    porter: Option<OnDuty>,
}

impl Datapath {
    /// Loads the porter, unless it is loaded. That takes long, so a move of a listening socket does it before its freeze.
    pub fn load_porter(&self) {
        if let Some(inner) = &self.0 {
            inner.porter();
        }
    }

    /// Opens an injector with the porter, which stays attached until the last entrance is dropped. `None` if the nest has no
    /// network, or the kernel does not support the porter.
    pub fn entrance(&self, nest: BorrowedFd<'_>) -> io::Result<Option<Entrance>> {
        let Some(inner) = &self.0 else { return Ok(None) };
        let (Some(porter), Some(injector)) = (inner.porter(), self.injector(nest)?) else {
            return Ok(None);
        };
        let around = namespace::in_network(nest, Loop::open)?;
        let watch_both = || porter.watch(&[devices::named(devices::INNER)?.index, devices::named("lo")?.index]);
        let watch = || namespace::in_network(nest, watch_both);
        let own_porter = (injector.mac == MAC).then(watch).transpose()?;
        if own_porter.is_none() {
            let mut duty = lock(&inner.on_duty);
            if duty.porter.is_none() {
                duty.porter = Some(watch()?);
            }
            duty.entrances += 1;
        }
        Ok(Some(Entrance {
            datapath: inner.clone(),
            injector,
            around,
            own_porter,
        }))
    }

    /// Opens an injector into the network namespace of the nest, or into a private network. `None` if it has no network.
    pub fn injector(&self, nest: BorrowedFd<'_>) -> io::Result<Option<Injector>> {
        let Some(inner) = &self.0 else { return Ok(None) };
        let inside = namespace::in_network(nest, || devices::named(devices::INNER))?;
        let outside = match inside.mac == MAC {
            true => devices::named(&devices::private_name(nest)?)?,
            false => devices::named(&inner.names.nest)?,
        };
        Ok(Some(Injector {
            frames: Frames::open(outside.index as i32)?,
            mac: inside.mac,
            mtu: outside.mtu as usize,
            identity: AtomicU32::new(std::process::id()),
        }))
    }
}

impl Entrance {
    fn deliver(&self, packet: &[u8]) -> io::Result<()> {
        match wire::destination(packet).is_some_and(is_loopback) {
            true => self.around.send(packet),
            false => self.injector.deliver(packet),
        }
    }

    /// Puts callers into the queue of a listening socket. See
    /// [`Porter::let_in`](dunlin_sys::socket::callers::Porter::let_in).
    pub fn let_in(&self, listening: BorrowedFd<'_>, callers: &[Caller]) -> io::Result<()> {
        let porter = self.datapath.porter().ok_or(io::ErrorKind::Unsupported)?;
        porter.let_in(listening, callers, &|packet| self.deliver(packet))
    }

    /// Like [`Entrance::let_in`], but an earlier daemon may have put in some of the callers already.
    pub fn go_on(&self, listening: BorrowedFd<'_>, callers: &[Caller]) -> io::Result<()> {
        let porter = self.datapath.porter().ok_or(io::ErrorKind::Unsupported)?;
        porter.go_on(listening, callers, &|packet| self.deliver(packet))
    }
}

impl Drop for Entrance {
    fn drop(&mut self) {
        if self.own_porter.is_some() {
            return;
        }
        let mut duty = lock(&self.datapath.on_duty);
        duty.entrances -= 1;
        if duty.entrances == 0 {
            duty.porter = None;
        }
    }
}

impl std::fmt::Debug for Entrance {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Entrance").field(&self.injector).finish()
    }
}

impl Injector {
    /// Delivers an IP packet into the nest, in fragments if it is too long for the device.
    pub fn deliver(&self, packet: &[u8]) -> io::Result<()> {
        let identity = self.identity.fetch_add(1, Ordering::Relaxed);
        let mut pieces = wire::fragments(packet, self.mtu, identity).into_iter();
        pieces.try_for_each(|piece| self.frames.send(self.mac, &piece))
    }
}
