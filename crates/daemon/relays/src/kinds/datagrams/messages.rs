//! Carries datagrams and packets. One byte in the buffers stands for each, and the message is its enclosure.

use super::senders::Senders;
use super::stand_ins::StandIn;
use super::{addresses, link};
use crate::Relays;
use crate::kinds::unix::courier::{Courier, Delivery, WINDOW};
use crate::relay::carrier::{Carrier, Step};
use crate::transfer::WIDE_BYTES;
use dunlin_cluster::relay::{Chunk, Enclosure, Enclosures, Side, Sizes, receipt, taken};
use dunlin_peers::watcher::readiness;
use dunlin_process::surroundings::nest_pid;
use dunlin_proto::ids::Pid;
use dunlin_sys::fuse;
use rustix::event::PollFlags;
use rustix::io::{Errno, ioctl_fionread};
use rustix::net::{RecvFlags, recv};
use std::collections::BTreeMap;
use std::io;
use std::net::Shutdown;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;

/// How the message of a slot was read.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Reading {
    /// For its descriptors, which the daemon could lose if it took them at once.
    Ahead = 1,
    Copied = 2,
    Taken = 3,
}

impl Reading {
    /// The slot and the label of a message.
    fn place(self, position: u64) -> (usize, u64) {
        ((position % WINDOW) as usize, position << 2 | self as u64)
    }
}

#[derive(Default)]
pub(crate) struct Messages {
    courier: Courier,
    incoming: BTreeMap<u64, Enclosure>,
    /// The last [`Enclosures::known`] of the other side.
    known: u64,
    /// Whether the send buffer has a byte for each message that was taken.
    is_counted: bool,
    /// Whether the type is SOCK_SEQPACKET.
    is_connection: bool,
    /// Whether the peer is closed, although poll(2) does not show that.
    is_orphan: bool,
    /// The stand-in from which the next message is taken.
    source: Option<Arc<StandIn>>,
    senders: Arc<Senders>,
    /// The [`Enclosures::peer`] of the last request.
    told_peer: Option<Vec<u8>>,
}

impl Messages {
    pub fn of_connection() -> Messages {
        Messages {
            is_connection: true,
            ..Messages::default()
        }
    }

    pub(super) fn of_datagrams(senders: Arc<Senders>) -> Messages {
        Messages {
            senders,
            ..Messages::default()
        }
    }

    /// Whether a slot has this message.
    fn has(&mut self, step: &Step<'_>, position: u64, how: &[Reading]) -> io::Result<bool> {
        let slots = self.courier.slots(step)?;
        Ok(how
            .iter()
            .map(|it| it.place(position))
            .any(|(slot, label)| slots.outcome(slot).is_some_and(|it| it.0 == label)))
    }

    /// Returns the length of the next message, and whether it has descriptors.
    fn read(&mut self, step: &Step<'_>, position: u64, how: Reading) -> io::Result<Option<(usize, bool)>> {
        let (slots, place) = (self.courier.slots(step)?, how.place(position));
        fuse::step();
        let addressee = match &self.source {
            Some(stand_in) => stand_in.addressee(),
            None => step.proxy.and_then(|it| it.name_of_far_end()).unwrap_or_default(),
        };
        let end = self.source.as_ref().map_or(step.turn.end, |it| it.socket.as_fd());
        let Some(descriptors) = slots.receive(place, (end, &addressee), how != Reading::Taken)? else {
            return Ok(None);
        };
        let found = slots
            .outcome(place.0)
            .map(|(_, length)| (length, !descriptors.is_empty()));
        self.courier.hold(step, (position, 1), descriptors).map(|()| found)
    }

    fn count(&mut self, step: &Step<'_>, position: u64) -> io::Result<()> {
        if self.has(step, position, &[Reading::Taken])? {
            fuse::step();
            rustix::io::write(step.turn.inlet(), &[0])?;
        }
        self.is_counted = true;
        Ok(())
    }

    fn forget(&mut self, step: &Step<'_>, position: u64) -> io::Result<()> {
        if self.has(step, position, &[Reading::Copied, Reading::Taken])? {
            self.courier.slots(step)?.clear(Reading::Taken.place(position).0);
        }
        Ok(())
    }
}

impl Carrier for Messages {
    fn resume(&mut self, step: &mut Step<'_>) -> io::Result<()> {
        if !self.is_counted {
            let position = taken(&mut step.turn)?;
            self.count(step, position)?;
        }
        self.courier.settle(step)
    }

    fn tell(&mut self, step: &mut Step<'_>) -> io::Result<Option<Enclosures>> {
        let (relays, end, mut list) = (step.in_exchange()?, taken(&mut step.turn)?, Vec::new());
        let mut pids = BTreeMap::new();
        for position in self.known.max(end.saturating_sub(WINDOW))..=end {
            if self.has(step, position, &[Reading::Copied, Reading::Taken])? {
                let (slots, slot) = (self.courier.slots(step)?, Reading::Taken.place(position).0);
                let (message, descriptors, sender) = slots.message(slot);
                let name = if step.is_origin() {
                    slots.sender_name(slot)
                } else {
                    slots.note(slot)
                }
                .to_vec();
                if step.is_origin() && !self.is_connection {
                    self.senders.note(&name);
                }
                let sender = sender.map(|it| {
                    (
                        *pids.entry(it.pid).or_insert_with(|| in_nest(relays, it.pid)),
                        it.uid,
                        it.gid,
                    )
                });
                list.push(Enclosure {
                    position,
                    length: 1,
                    message,
                    descriptors: descriptors as u8,
                    sender,
                    name,
                });
            }
        }
        let mut known = receipt(&mut step.turn)?.delivered;
        while self.incoming.contains_key(&known) {
            known += 1;
        }
        self.told_peer = step.proxy.and_then(|it| it.peer_to_tell());
        Ok(Some(Enclosures {
            list,
            known,
            closed_names: self.senders.take_closed(),
            peer: self.told_peer.clone(),
            ..Enclosures::default()
        }))
    }

    fn hear(&mut self, step: &mut Step<'_>, told: &Enclosures, delivered: u64) -> io::Result<bool> {
        let next = receipt(&mut step.turn)?.delivered;
        self.incoming
            .extend(told.list.iter().map(|it| (it.position, it.clone())));
        self.incoming
            .retain(|position, _| (next..=next + WINDOW).contains(position));
        let before = self.courier.confirmed;
        for position in before.unwrap_or(0).max(delivered.saturating_sub(WINDOW))..delivered {
            self.forget(step, position)?;
        }
        self.courier.confirm(step, delivered)?;
        if let Some(proxy) = step.proxy.filter(|_| !told.closed_names.is_empty()) {
            self.source = None;
            proxy.close_stand_ins(&step.in_exchange()?.nest, &told.closed_names)?;
        }
        if let Some((proxy, name)) = step.proxy.zip(self.told_peer.take()) {
            proxy.has_told_peer(&name);
        }
        if step.is_origin() && !self.is_connection {
            told.peer
                .iter()
                .for_each(|it| link::connect_original(step.turn.end, it));
            self.is_orphan |= step.in_exchange()?.openings.has_lost_peer(step.turn.inode.number);
        }
        Ok(std::mem::replace(&mut self.known, told.known) > told.known || before.is_none())
    }

    fn has_news(&mut self, step: &mut Step<'_>) -> io::Result<bool> {
        Ok(step.proxy.is_some_and(|it| it.peer_to_tell().is_some()))
    }

    /// A reader at the proxy gets one message at a time, because no call tells how many of several it has read.
    fn take(&mut self, step: &mut Step<'_>, _: u64) -> io::Result<()> {
        let (Some(confirmed), mut bytes) = (self.courier.confirmed, 0) else {
            return Ok(());
        };
        for position in taken(&mut step.turn)?..confirmed.saturating_add(WINDOW) {
            if self.waiting(step)? == 0 || position >= confirmed && self.read(step, position, Reading::Ahead)?.is_none()
            {
                break;
            }
            self.is_counted = false;
            let Some((length, has_descriptors)) = self.read(step, position, Reading::Taken)? else {
                break;
            };
            self.count(step, position)?;
            if position < confirmed {
                self.forget(step, position)?;
            }
            bytes += length;
            if step.is_origin() || has_descriptors || bytes >= WIDE_BYTES {
                break;
            }
        }
        Ok(())
    }

    fn peek(&mut self, step: &mut Step<'_>, skip: u64) -> io::Result<Vec<Chunk>> {
        step.in_exchange()?;
        let position = taken(&mut step.turn)?;
        let has_one = skip == 0 && self.read(step, position, Reading::Copied)?.is_some();
        Ok(Vec::from_iter(has_one.then(|| Chunk(vec![0]))))
    }

    fn deliver(&mut self, step: &mut Step<'_>, is_urgent: bool) -> io::Result<bool> {
        let due = receipt(&mut step.turn)?;
        for position in due.delivered..due.accepted {
            let Some(next) = self.incoming.get(&position) else {
                break;
            };
            match addresses::send((&mut self.courier, &self.senders), step, next, is_urgent)? {
                Delivery::Done => self.incoming.remove(&position),
                other => return Ok(other == Delivery::Full),
            };
        }
        Ok(true)
    }

    /// At most 1. An empty packet just before the end looks like the end, as it does to a program.
    fn waiting(&mut self, step: &mut Step<'_>) -> io::Result<u64> {
        self.source = step
            .proxy
            .and_then(|it| it.stand_in(|it| !it.is_watched.load(SeqCst) && it.has_output()));
        if self.source.is_some() {
            return Ok(1);
        }
        let (end, ready) = (step.turn.end, readiness(step.turn.end)?);
        Ok(u64::from(
            match (ready.contains(PollFlags::RDHUP), self.is_connection) {
                (false, _) => ready.contains(PollFlags::IN),
                (true, true) => ioctl_fionread(end)? > 0,
                (true, false) => recv(end, &mut [0; 0], RecvFlags::PEEK | RecvFlags::DONTWAIT) != Err(Errno::AGAIN),
            },
        ))
    }

    fn hidden_output(&self) -> Option<u64> {
        Some(1024)
    }

    fn has_output_aside(&self, step: &Step<'_>) -> bool {
        step.proxy
            .is_some_and(|it| it.stand_in(StandIn::has_output).is_some() || it.has_untold_peer())
    }

    /// The next message waits for the receipt of the last.
    fn sizes(&self, step: &Step<'_>) -> Sizes {
        Sizes {
            short_bytes: 0,
            ..step.turn.sizes()
        }
    }

    fn has_no_reader(&mut self, step: &mut Step<'_>) -> io::Result<bool> {
        Ok(self.is_orphan || step.turn.has_no_reader()?)
    }

    fn has_no_writer(&mut self, step: &mut Step<'_>) -> io::Result<bool> {
        Ok(self.is_orphan || step.turn.has_no_writer()?)
    }

    fn shut_down(&mut self, step: &mut Step<'_>, how: Shutdown) -> io::Result<()> {
        // The peer of a datagram socket does not show it, so the pump asks again.
        if how == Shutdown::Read && !self.is_connection && readiness(step.turn.end)?.contains(PollFlags::RDHUP) {
            return Ok(());
        }
        step.turn.shut_down(how)
    }
}

/// 0 for a process that is outside the nest, or has ended.
fn in_nest(relays: &Relays, host: i32) -> Pid {
    Some(nest_pid(host))
        .filter(|pid| pid.0 != 0 && relays.nest.host_pid(*pid).is_ok_and(|found| found == Some(host)))
        .unwrap_or(Pid(0))
}
