//! Finds out whether a socket belongs to the move although no table has it, and what a hidden queue refers to.

use crate::descriptors::Look;
use crate::descriptors::kind::{Found, Frozen};
use crate::descriptors::queued::has_descriptors_queued;
use crate::descriptors::unix::{UnixMessage, passing, sender};
use dunlin_sys::foothold::take_descriptor;
use dunlin_sys::holders;
use dunlin_sys::socket::unix::hidden::{self, Unread};
use std::collections::HashMap;
use std::io;
use std::os::fd::AsFd;

/// Whether a moving process has the socket with this inode, or is about to receive it (SCM_RIGHTS).
pub(super) fn moves_along(look: &Look<'_>, inode: u64) -> io::Result<bool> {
    if look.around.moves_by_now(inode)? {
        return Ok(true);
    }
    let descriptors = look.around.moving.iter().copied().flat_map(holders::descriptors);
    for receiver in descriptors.filter(has_descriptors_queued) {
        look.around.halts.add(receiver.process)?;
        // A running program may have closed it, and some kernels show no queue. The socket then counts as one that stays.
        let sent = take_descriptor(receiver.process, receiver.number)
            .and_then(|receiver| hidden::sockets_in_flight(receiver.as_fd()));
        if sent.is_ok_and(|sockets| sockets.contains(&inode)) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Gives the messages of a hidden queue the form in which they travel.
///
/// Linux makes no descriptor of what waits in such a queue. So a moving process must still have each description.
pub(super) fn portable(look: &Look<'_>, queue: Vec<Unread>, frozen: &mut dyn Frozen) -> Found<Vec<UnixMessage>> {
    let has_any = queue.iter().any(|unread| !unread.descriptions.is_empty());
    let places = if has_any { places(look) } else { HashMap::new() };
    let mut messages = Vec::new();
    for unread in queue {
        let mut descriptors = Vec::new();
        for tag in &unread.descriptions {
            let Some(&(host, number)) = places.get(tag) else {
                return passing(look.refuse(
                    "a descriptor that its sender has closed waits in a connection that is not accepted yet, is reset, or has an urgent byte",
                    "try again when the program has received it",
                )?);
            };
            match frozen.in_flight(take_descriptor(host, number)?)? {
                Ok(key) => descriptors.push(key),
                Err(refusal) => return Ok(Err(refusal)),
            }
        }
        messages.push(UnixMessage {
            bytes: unread.bytes,
            descriptors,
            credentials: unread.credentials.map(sender),
            from: None,
            is_urgent: unread.is_urgent,
        });
    }
    Ok(Ok(messages))
}

/// For the tag of each description of the stopped processes: the PID on this machine of one that has it, and its number there.
fn places(look: &Look<'_>) -> HashMap<u64, (i32, i32)> {
    let mut places = HashMap::new();
    for &host in &look.around.moving {
        let table = holders::table(host).unwrap_or_default();
        places.extend(table.iter().map(|entry| (entry.description, (host, entry.number))));
    }
    places
}
