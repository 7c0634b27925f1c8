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

/// The reads of `int 0x80`. No 64-bit call with one of these numbers reads a file.
mod i386 {
    pub const READ: i64 = 3;
    pub const READV: i64 = 145;
    pub const PREAD64: i64 = 180;
    pub const PREADV: i64 = 333;
    pub const PREADV2: i64 = 378;
}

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
    let (number, [descriptor, address, count, low, high, _]) = awaited_call(thread)?;
    let (whole, vectors) = (
        || {
            vec![Span {
                address,
                len: count as usize,
            }]
        },
        |word| vectors_at(thread, address, count, word),
    );
    let (parts, position) = match number {
        nr::IO_SUBMIT => return submitted(thread, (count, address), offset),
        nr::READ | i386::READ => (whole(), None),
        nr::PREAD64 => (whole(), Some(low)),
        nr::READV => (vectors(8)?, None),
        nr::PREADV | nr::PREADV2 => (vectors(8)?, Some(low)),
        i386::PREAD64 => (whole(), Some(high << 32 | low)),
        i386::READV => (vectors(4)?, None),
        i386::PREADV | i386::PREADV2 => (vectors(4)?, Some(high << 32 | low)),
        _ => return None,
    };
    let start = match position {
        _ if total_of(&parts)? == u64::from(length) => offset,
        Some(position) if position != u64::MAX => position,
        _ => offset_in(thread, descriptor as i32)?,
    };
    Some((parts, offset.checked_sub(start)?))
}

/// The same for io_submit(2), which carries out one `struct iocb` after the other. `None` if several of them read at `offset`,
/// because the buffer of an earlier one may be in use again.
fn submitted(thread: i32, (list, count): (u64, u64), offset: u64) -> Option<(Vec<Span>, u64)> {
    const IOCB_CMD_PREAD: u16 = 0;
    const IOCB_CMD_PREADV: u16 = 7;
    let each = words_at(thread, list, count.min(MOST_PARTS), 8)?.into_iter();
    let mut fitting = each.filter_map(|iocb| {
        let [_, _, command, address, count, start] = words_at(thread, iocb, 6, 8)?[..] else {
            return None;
        };
        let parts = match command as u16 {
            IOCB_CMD_PREAD => vec![Span {
                address,
                len: count as usize,
            }],
            IOCB_CMD_PREADV => vectors_at(thread, address, count, 8)?,
            _ => return None,
        };
        let done = offset.checked_sub(start)?;
        (done < total_of(&parts)?).then_some((parts, done))
    });
    fitting.next().filter(|_| fitting.next().is_none())
}

fn total_of(parts: &[Span]) -> Option<u64> {
    parts
        .iter()
        .try_fold(0u64, |sum, part| sum.checked_add(part.len as u64))
}

/// Reads an array of `struct iovec`, whose fields have `word` bytes.
fn vectors_at(thread: i32, address: u64, count: u64, word: usize) -> Option<Vec<Span>> {
    let words = (count <= MOST_PARTS).then(|| words_at(thread, address, 2 * count, word))??;
    let pairs = words.as_chunks().0.iter();
    Some(
        pairs
            .map(|&[address, len]| Span {
                address,
                len: len as usize,
            })
            .collect(),
    )
}

fn words_at(thread: i32, address: u64, count: u64, word: usize) -> Option<Vec<u64>> {
    let len = count as usize * word;
    let mut bytes = vec![0; len];
    (vmcopy::gather(thread, &[Span { address, len }], &mut bytes).ok()? == len).then_some(())?;
    let number = |bytes: &[u8]| bytes.iter().rfold(0, |high, byte| high << 8 | u64::from(*byte));
    Some(bytes.chunks(word).map(number).collect())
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
