//! The layout of an AIO ring (`struct aio_ring` in the kernel's fs/aio.c), read through /proc/PID/mem.
//!
//! The kernel adds results at the tail, and keeps its own copy of that index. It takes the head from the ring. The program
//! can write all of the ring, so no index is trusted.

use dunlin_sys::PAGE;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

/// The size of `struct io_event`, and of the header before the first one.
pub const EVENT_BYTES: usize = 32;
const SLOTS_AT: u64 = 4;
const HEAD_AT: u64 = 8;
const TAIL_AT: u64 = 12;
const MAGIC_AT: u64 = 16;
const MAGIC: u32 = 0xa10a_10a1;

/// A `struct io_event`: the program's data, the address of the request, and two results.
pub type Event = [u8; EVENT_BYTES];

/// A ring in the memory of a process.
#[derive(Clone, Copy)]
pub struct Ring<'a> {
    memory: &'a File,
    /// The first address, which is the handle of the context.
    pub address: u64,
    slots: u32,
}

/// The smallest argument of io_setup(2) that gives a ring of so many pages. The kernel doubles it and adds 2.
pub fn requests_for(pages: u64) -> u64 {
    ((pages - 1) * PAGE / EVENT_BYTES as u64 / 2).max(1)
}

impl<'a> Ring<'a> {
    /// The ring that is mapped at these whole pages.
    pub fn new(memory: &'a File, start: u64, end: u64) -> Ring<'a> {
        Ring {
            memory,
            address: start,
            slots: u32::try_from((end - start) / EVENT_BYTES as u64 - 1).unwrap_or(u32::MAX),
        }
    }

    /// Whether the header describes a ring of exactly this size.
    pub fn is_whole(self) -> bool {
        self.word(MAGIC_AT).is_ok_and(|magic| magic == MAGIC) && self.word(SLOTS_AT).is_ok_and(|n| n == self.slots)
    }

    pub fn slots(self) -> u32 {
        self.slots
    }

    /// How many requests the kernel takes at most. One slot stays empty. The others go to the CPUs in batches, and the
    /// remainder of that division is never used.
    pub fn usable_slots(self, possible_cpus: u32) -> u32 {
        let free = self.slots - 1;
        free - free % (free / (possible_cpus * 4)).max(1)
    }

    pub fn head(self) -> io::Result<u32> {
        Ok(self.word(HEAD_AT)? % self.slots)
    }

    pub fn head_address(self) -> u64 {
        self.address + HEAD_AT
    }

    pub fn unread_count(self) -> io::Result<u32> {
        Ok(self.distance(self.head()?, self.word(TAIL_AT)? % self.slots))
    }

    /// How many steps lead from one index to the other.
    pub fn distance(self, from: u32, to: u32) -> u32 {
        (to + self.slots - from) % self.slots
    }

    /// The head, and the results from there on.
    pub fn unread(self) -> io::Result<(u32, Vec<Event>)> {
        let head = self.head()?;
        let mut events = vec![[0; EVENT_BYTES]; self.unread_count()? as usize];
        let mut rest = events.as_flattened_mut();
        for (address, length) in self.parts(head, rest.len()) {
            let (part, later) = rest.split_at_mut(length);
            self.memory.read_exact_at(part, address)?;
            rest = later;
        }
        Ok((head, events))
    }

    /// Where results of so many bytes lie that begin at an index: address and length before the wrap, and after it.
    pub fn parts(self, index: u32, bytes: usize) -> [(u64, usize); 2] {
        let at = |index: u32| self.address + u64::from(index + 1) * EVENT_BYTES as u64;
        let first = bytes.min((self.slots - index) as usize * EVENT_BYTES);
        [(at(index), first), (at(0), bytes - first)]
    }

    fn word(self, offset: u64) -> io::Result<u32> {
        let mut bytes = [0; 4];
        self.memory.read_exact_at(&mut bytes, self.address + offset)?;
        Ok(u32::from_le_bytes(bytes))
    }
}
