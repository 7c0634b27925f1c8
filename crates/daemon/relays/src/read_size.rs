//! Guesses how much a program reads that waits by poll(2) or select(2) for a blocking named pipe.
//!
//! It never sleeps in its read, so /proc does not show the size. Bytes beyond that size may be meant for the next reader. So the
//! portions grow only while the program takes them with fewer calls than they have bytes.

use super::transfer::WINDOW_BYTES;
use dunlin_sys::procfs::{ProcDir, special};

/// The first try comes after so many single bytes, and each further one after twice as many.
const FIRST_TRY: u64 = 64;

#[derive(Default)]
pub(super) struct ReadSize {
    portion: u64,
    /// The program's count of reads before that portion.
    reads: u64,
    single_bytes: u64,
}

impl ReadSize {
    /// The next portion for the process with this PID on the machine.
    pub fn of(&mut self, host: i32) -> u64 {
        let text = ProcDir::process(host).text("io").unwrap_or_default();
        special::value(&text, "syscr:")
            .and_then(|it| it.parse().ok())
            .map_or(1, |reads| self.after(reads))
    }

    fn after(&mut self, reads: u64) -> u64 {
        self.portion = match reads.abs_diff(std::mem::replace(&mut self.reads, reads)) {
            0 => self.portion.max(1),
            calls if calls < self.portion => (2 * self.portion).min(WINDOW_BYTES as u64),
            _ => {
                self.single_bytes += 1;
                1 + u64::from(self.single_bytes >= FIRST_TRY && self.single_bytes.is_power_of_two())
            }
        };
        self.portion
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn portions_grow_only_for_large_reads() {
        for (size, largest) in [(1, 2), (8192, WINDOW_BYTES as u64)] {
            let (mut read_size, mut reads) = (ReadSize::default(), 9);
            let portions = (0..200).map(|_| {
                let portion = read_size.after(reads);
                reads += portion.div_ceil(size);
                portion
            });
            assert_eq!(portions.max(), Some(largest));
        }
    }
}
