//! Writes the bytes of an uncached read to the caller's buffer, before the kernel does.
//!
//! The kernel pins the buffer's pages when the call begins, and later writes to them without a page fault. Meanwhile a
//! pager may have sent such a page to another node. It learns of a write by process_vm_writev(2), which does fault.

use super::callers::Caller;
use dunlin_files::local::{awaited_call, offset_in};
use dunlin_sys::mutex::lock;
use dunlin_sys::vmcopy::{self, Span};
use dunlin_sys::{PAGE, nr};
use std::sync::Mutex;

/// IOV_MAX.
const MOST_PARTS: u64 = 1024;
/// How many tickets a user can have.
const MOST_TICKETS: usize = 1024;

/// The user of each ticket.
static TICKETS: Mutex<Vec<u32>> = Mutex::new(Vec::new());

/// Lets a thread of a view wait in [`fill`], which lasts as long as the user stalls that memory.
pub(super) struct Ticket(u32);

impl Ticket {
    pub fn take(user: u32) -> Option<Ticket> {
        let mut all = lock(&TICKETS);
        (all.iter().filter(|it| **it == user).count() < MOST_TICKETS).then(|| {
            all.push(user);
            Ticket(user)
        })
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        let mut all = lock(&TICKETS);
        if let Some(index) = all.iter().position(|it| *it == self.0) {
            all.swap_remove(index);
        }
    }
}

/// `bytes` answer a request for `length` bytes at `offset`. A large system call makes several requests.
pub(crate) fn fill(caller: Caller, offset: u64, length: u32, bytes: &[u8]) {
    let thread = caller.thread as i32;
    let Some(pages) = buffer_of(thread, offset, length).and_then(|(parts, done)| pages_of(&parts, done, bytes.len()))
    else {
        return;
    };
    // This write pins each page for a moment, too. The second makes up for a page that has left just then.
    for _ in 0..2 {
        let _ = vmcopy::scatter(thread, &pages, bytes);
    }
}

/// The parts of the buffer, and how many bytes earlier requests have put there. `None` if the kernel reads for itself.
fn buffer_of(thread: i32, offset: u64, length: u32) -> Option<(Vec<Span>, u64)> {
    let (number, [descriptor, address, count, position, ..]) = awaited_call(thread)?;
    let len = count as usize;
    let parts = match number {
        nr::READ | nr::PREAD64 => vec![Span { address, len }],
        nr::READV | nr::PREADV | nr::PREADV2 if count <= MOST_PARTS => vectors_at(thread, address, len)?,
        _ => return None,
    };
    let total = parts.iter().try_fold(0usize, |sum, part| sum.checked_add(part.len))?;
    let start = match number {
        _ if total == length as usize => offset,
        nr::PREAD64 | nr::PREADV | nr::PREADV2 if position != u64::MAX => position,
        _ => offset_in(thread, descriptor as i32)?,
    };
    Some((parts, offset.checked_sub(start)?))
}

fn vectors_at(thread: i32, address: u64, count: usize) -> Option<Vec<Span>> {
    let len = count * 16;
    let mut bytes = vec![0; len];
    (vmcopy::gather(thread, &[Span { address, len }], &mut bytes).ok()? == len).then_some(())?;
    let pairs = bytes.as_chunks::<8>().0.as_chunks::<2>().0.iter();
    let parts = pairs.map(|[address, len]| Span {
        address: u64::from_ne_bytes(*address),
        len: usize::from_ne_bytes(*len),
    });
    Some(parts.collect())
}

/// Where `left` bytes go after the first `skipped`, page by page. So no page is pinned while the next is waited for.
fn pages_of(parts: &[Span], mut skipped: u64, mut left: usize) -> Option<Vec<Span>> {
    let mut pages = Vec::new();
    for part in parts {
        let here = skipped.min(part.len as u64);
        let (mut address, end) = (
            part.address.checked_add(here)?,
            part.address.checked_add(part.len as u64)?,
        );
        skipped -= here;
        while address < end && left > 0 {
            let len = left.min((PAGE - address % PAGE).min(end - address) as usize);
            pages.push(Span { address, len });
            (address, left) = (address + len as u64, left - len);
        }
    }
    (left == 0).then_some(pages)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_user_uses_up_only_its_own_tickets() {
        let mut held = Vec::from_iter((0..=MOST_TICKETS).filter_map(|_| Ticket::take(4321)));
        assert_eq!(held.len(), MOST_TICKETS);
        assert!(Ticket::take(4322).is_some());
        held.pop();
        assert!(Ticket::take(4321).is_some());
    }

    #[test]
    fn bytes_go_to_their_place_in_the_buffer_and_never_beyond_it() {
        let spans = |all: &[(u64, usize)]| Vec::from_iter(all.iter().map(|&(address, len)| Span { address, len }));
        let parts = spans(&[(100, 10), (0, 0), (4000, 5000)]);
        assert_eq!(pages_of(&parts, 4, 8), Some(spans(&[(104, 6), (4000, 2)])));
        assert_eq!(
            pages_of(&parts, 16, 4994),
            Some(spans(&[(4006, 90), (4096, 4096), (8192, 808)]))
        );
        assert_eq!(pages_of(&parts, 16, 4995), None);
    }
}
