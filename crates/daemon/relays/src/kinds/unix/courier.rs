//! What the carriers of all unix sockets do: they hold the descriptors that leave, and send on those that arrive.

use crate::passed_fds::PassedFdsRecord;
use crate::relay::carrier::Step;
use crate::transfer::{UNUSED, anonymously, discard, has_room, with_room};
use dunlin_cluster::relay::{Enclosure, Side, receipt};
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::socket::unix::Credentials;
use dunlin_sys::socket::unix::slots::Slots;
use dunlin_sys::socket::unix_name::name_of;
use dunlin_sys::{PAGE, fuse};
use rustix::io::Errno;
use rustix::net::getpeername;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

/// How many messages can be on their way to the other node. The slot after theirs is for sending.
pub(crate) const WINDOW: u64 = 64;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Delivery {
    Done,
    Full,
    Broken,
}

#[derive(Default)]
pub(crate) struct Courier {
    /// Whether the buffers have the bytes themselves, and not one for each message.
    is_stream: bool,
    slots: Option<Slots>,
    /// Whether the receive buffer has nothing that was sent.
    is_settled: bool,
    /// Up to where the other side has delivered. `None` until this daemon has heard of it.
    pub confirmed: Option<u64>,
}

impl Courier {
    pub fn of_stream() -> Courier {
        Courier {
            is_stream: true,
            ..Courier::default()
        }
    }

    pub fn slots(&mut self, step: &Step<'_>) -> io::Result<&mut Slots> {
        let slots = self
            .slots
            .take()
            .map_or_else(|| Slots::map(step.turn.notes(), WINDOW as usize + 1), Ok)?;
        Ok(self.slots.insert(slots))
    }

    /// Removes from the receive buffer what the last call has sent.
    pub fn settle(&mut self, step: &mut Step<'_>) -> io::Result<()> {
        if !self.is_settled
            && (self.slots.is_some() || step.turn.notes().metadata()?.len() > PAGE)
            && let Some((label, sent)) = self.slots(step)?.outcome(WINDOW as usize)
        {
            let end = if self.is_stream { label - 1 + sent as u64 } else { label };
            while let left @ 1.. = end.saturating_sub(receipt(&mut step.turn)?.delivered)
                && discard(step.turn.outlet(), left as usize)? > 0
            {}
        }
        self.is_settled = true;
        Ok(())
    }

    pub fn confirm(&mut self, step: &Step<'_>, delivered: u64) -> io::Result<()> {
        self.confirmed = Some(delivered);
        step.in_exchange()?.passed_fds.release(step.id, 0..delivered)
    }

    /// Keeps the descriptors of these bytes for the other side, unless that has them.
    pub fn hold(&self, step: &Step<'_>, (position, length): (u64, u64), descriptors: Vec<OwnedFd>) -> io::Result<()> {
        if descriptors.is_empty() || Some(position) < self.confirmed {
            return Ok(());
        }
        let (relay, node, owner) = (step.id, step.node, step.turn.inode.owner);
        fuse::step();
        step.in_exchange()?.passed_fds.hold(
            PassedFdsRecord {
                relay,
                node,
                owner,
                position,
                length,
            },
            descriptors,
        )
    }

    /// Sends the first bytes of the receive buffer, or the message for which the first one stands.
    pub fn send(
        &mut self,
        step: &mut Step<'_>,
        (end, to): (BorrowedFd<'_>, Option<&[u8]>),
        enclosure: &Enclosure,
        bytes: &[u8],
        is_urgent: bool,
    ) -> io::Result<Delivery> {
        if enclosure.descriptors > 0 && step.turn.has_no_reader()? {
            return Ok(Delivery::Broken);
        }
        if !has_room(end, is_urgent)? {
            return Ok(Delivery::Full);
        }
        let relays = step.in_exchange()?;
        let (passed, sender) = (
            relays.fetch_descriptors((step.id, step.node), step.turn.inode.owner, enclosure)?,
            sender(step, enclosure, self.is_stream)?,
        );
        let descriptors = Vec::from_iter(passed.iter().map(|it| it.fd.as_fd()));
        self.is_settled = false;
        let slots = self.slots(step)?;
        let mut call = || {
            slots.send(
                (WINDOW as usize, enclosure.position + 1),
                (end, to),
                bytes,
                &descriptors,
                sender,
            )
        };
        let mut send = || {
            if sender.is_some() {
                call()
            } else {
                anonymously(&mut call)
            }
        };
        fuse::step();
        let sent = send().or_else(|error| match Errno::from_io_error(&error) {
            // The program may have enlarged the buffer of its own end.
            Some(Errno::AGAIN | Errno::MSGSIZE) => with_room(end, bytes.len(), send),
            _ => Err(error),
        });
        fuse::step();
        self.settle(step)?;
        let Err(error) = sent else {
            passed.iter().for_each(|it| it.has_arrived(relays, step.id));
            return Ok(Delivery::Done);
        };
        match Errno::from_io_error(&error) {
            Some(Errno::AGAIN) => Ok(Delivery::Full),
            Some(Errno::PIPE | Errno::CONNRESET | Errno::CONNREFUSED | Errno::NOTCONN | Errno::PERM) => {
                Ok(Delivery::Broken)
            }
            _ => Err(error),
        }
    }
}

/// Some servers grant rights by what /proc shows of a sender. So they see the PID of a task of the same user, or of none.
fn sender(step: &Step<'_>, enclosure: &Enclosure, is_stream: bool) -> io::Result<Option<Credentials>> {
    let Some((pid, uid, gid)) = enclosure.sender else {
        let has_name = || getpeername(step.turn.end).is_ok_and(|peer| peer.and_then(name_of).is_some());
        let is_to_server = step.is_origin() && !is_stream && has_name();
        return Ok(is_to_server.then_some(Credentials {
            pid: 0,
            uid: UNUSED,
            gid: UNUSED,
        }));
    };
    let host = if pid.0 > 1 {
        step.in_exchange()?.nest.host_pid(pid)?
    } else {
        None
    };
    let is_of_user = |host: &i32| ProcDir::process(*host).status().is_ok_and(|it| it.uids == [uid; 4]);
    Ok(Some(Credentials {
        pid: host.filter(is_of_user).unwrap_or(0),
        uid,
        gid,
    }))
}
