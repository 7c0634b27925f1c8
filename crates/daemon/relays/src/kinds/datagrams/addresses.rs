//! Delivers a datagram with the name of its sender, or to its addressee.

use super::senders::Senders;
use super::{Datagrams, LinkedTo};
use crate::kinds::unix::courier::{Courier, Delivery};
use crate::relay::carrier::Step;
use crate::transfer::{discard, has_room};
use dunlin_cluster::relay::Enclosure;
use dunlin_process::files::proc_fd;
use dunlin_sys::socket::unix_name::name_of;
use rustix::net::getsockname;
use std::io::{self, ErrorKind};
use std::os::fd::AsFd;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

const PAUSE: Duration = Duration::from_millis(5);

/// An abstract name that takes no datagram is noted in `senders`.
pub(super) fn send(
    (courier, senders): (&mut Courier, &Senders),
    step: &mut Step<'_>,
    next: &Enclosure,
    is_urgent: bool,
) -> io::Result<Delivery> {
    let (relays, end) = (step.in_exchange()?, step.turn.end);
    let kind = step.proxy.and_then(|it| it.kind_as::<Datagrams>());
    if kind.is_some_and(|it| it.is_paused.load(SeqCst)) {
        return Ok(Delivery::Full);
    }
    let stand_in = match step.proxy.map(|it| (it, it.peer())) {
        None if next.name.is_empty() => None,
        None => return send_to((courier, senders), step, next, is_urgent),
        Some((_, None | Some(LinkedTo::Far))) => None,
        Some((_, Some(LinkedTo::Coming))) => return Ok(Delivery::Full),
        // A connected socket takes nothing from another one.
        Some((proxy, Some(LinkedTo::StandIn(inode)))) => proxy.stand_in(|it| it.inode == inode),
        Some((_, Some(LinkedTo::Nobody))) if next.name.is_empty() && name_of(getsockname(end)?).is_none() => None,
        Some((proxy, Some(LinkedTo::Nobody))) => match proxy.stand_in_for(&relays.nest, &next.name) {
            Ok(None) => return Ok(Delivery::Full),
            // No sender may stop the relay by its name.
            made => made
                .inspect_err(|error| tracing::info!(%error, "a datagram loses the name of its sender"))
                .ok()
                .flatten(),
        },
    };
    courier.send(
        step,
        (stand_in.as_ref().map_or(end, |it| it.socket.as_fd()), None),
        next,
        &next.message,
        is_urgent,
    )
}

fn send_to(
    (courier, senders): (&mut Courier, &Senders),
    step: &mut Step<'_>,
    next: &Enclosure,
    is_urgent: bool,
) -> io::Result<Delivery> {
    let number = String::from_utf8_lossy(&next.name).parse().ok();
    let file = number.map(|it| step.in_exchange()?.roots.own_file(it)).transpose();
    let sent = file.and_then(|file| {
        let path = file.as_ref().map(proc_fd);
        let name = path
            .as_ref()
            .map_or(&next.name[..], |it| it.as_os_str().as_encoded_bytes());
        courier.send(step, (step.turn.end, Some(name)), next, &next.message, is_urgent)
    });
    match sent {
        // The queue of the addressee is full. Each failed call wakes the relay again.
        Ok(Delivery::Full) if has_room(step.turn.end, false)? => {
            std::thread::sleep(PAUSE);
            sent
        }
        Ok(Delivery::Done | Delivery::Full) => sent,
        Err(error) if error.kind() != ErrorKind::StaleNetworkFileHandle => Err(error),
        // The addressee has closed its socket, which drops all unread datagrams.
        Ok(Delivery::Broken) | Err(_) => {
            senders.note_closed(&next.name);
            discard(step.turn.outlet(), 1).map(|_| Delivery::Done)
        }
    }
}
