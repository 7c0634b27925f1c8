//! Gives a [parted offset](dunlin_sys::parted_offset) to the first description that uses it.

use super::Served;
use crate::SharedMemory;
use dunlin_files::shm::wire::ShmAnswer;
use dunlin_peers::{RequestHandlers, request};
use dunlin_proto::ids::Slot;
use dunlin_sys::mutex::lock;
use dunlin_sys::parted_offset::OffsetTicket;
use rustix::io::{Errno, Result};
use serde::{Deserialize, Serialize};
use std::collections::VecDeque;
use std::sync::{Arc, Mutex};

/// Most offsets are never used, so the oldest tickets are dropped.
const MOST_TICKETS: usize = 16_384;

/// Asks the node that has parted an offset for it. The reply is `true` once at most.
#[derive(Debug, Serialize, Deserialize)]
struct TakeOffset(u64);

request!(TakeOffset, "take shm offset", bool);

/// The tickets of this daemon that nobody has used.
#[derive(Default)]
pub(crate) struct Tickets(Mutex<VecDeque<u64>>);

pub(super) fn serve_peers(sharing: &Arc<SharedMemory>, handlers: &mut RequestHandlers) {
    handlers.add(sharing, |sharing, _, TakeOffset(number)| {
        let mut all = lock(&sharing.tickets.0);
        let found = all.iter().position(|it| *it == number);
        Ok(found.and_then(|at| all.remove(at)).is_some())
    });
}

impl SharedMemory {
    /// A move from this node is about to part an offset.
    pub fn offer_offset(&self, ticket: OffsetTicket) {
        let mut all = lock(&self.tickets.0);
        if !all.contains(&ticket.number) {
            all.truncate(MOST_TICKETS - 1);
            all.push_front(ticket.number);
        }
    }
}

impl Served<'_> {
    pub(super) fn take_offset(&self, OffsetTicket { node, number }: OffsetTicket) -> Result<ShmAnswer> {
        match self.sharing.peers.ask(Slot(node), &TakeOffset(number)) {
            Ok(true) => Ok(ShmAnswer::Done),
            Ok(false) | Err(_) => Err(Errno::SPIPE),
        }
    }
}
