//! Finds out whether a process is in the middle of reading a file in /proc or /sys. Such a process cannot move now.
//!
//! The kernel produces the text of such a file while it is read, and the other node's text differs. So a reader in the
//! middle of a list would miss lines. If the position has not changed for [`HELD`], the program is not reading, but
//! keeps the file open there.
//!
//! The file itself must not be read here, because that would change where the kernel continues. See seq_file in the
//! kernel's documentation.

use crate::descriptors::glimpse::Glimpse;
use crate::obstacle;
use dunlin_proto::control::Obstacle;
use dunlin_proto::ids::Pid;
use dunlin_sys::mutex::lock;
use dunlin_sys::procfs::ProcDir;
use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::{Duration, Instant};

/// How long a position must stay the same. This is longer than the time between two reads on a busy machine, and
/// shorter than the time in which a move is tried again.
const HELD: Duration = Duration::from_millis(150);
/// Above this number, old records are removed.
const MAX_SEEN: usize = 1024;

/// The last position and the time when it was first seen, by the PID on this machine and the descriptor.
static SEEN: Mutex<BTreeMap<(i32, i32), (u64, Instant)>> = Mutex::new(BTreeMap::new());

/// Records the positions of open files, and returns those that are being read.
pub fn look(pid: Pid, host: i32, glimpses: &[Glimpse]) -> Vec<Obstacle> {
    let dir = ProcDir::process(host);
    let mut reading = Vec::new();
    for glimpse in glimpses.iter().filter(|g| g.position() != 0 && is_in_kernel_tree(g)) {
        let link = dir.path(&format!("fd/{}", glimpse.number()));
        // If the file was closed meanwhile, nobody reads it.
        let is_text = std::fs::metadata(&link).is_ok_and(|m| m.is_file())
            && crate::descriptors::file::is_of_kernel(&link).unwrap_or(false);
        if is_text && !is_held((host, glimpse.number()), glimpse.position(), Instant::now()) {
            reading.push(obstacle::passing(obstacle::descriptor(
                pid,
                glimpse.number(),
                glimpse.link().display(),
                // The position tells the next attempt that the program has read on.
                &format!(
                    "it is being read just now (at byte {}), and its text goes on otherwise on the other node",
                    glimpse.position()
                ),
                "try again: reading it takes a moment only",
            )));
        }
    }
    reading
}

fn is_in_kernel_tree(glimpse: &Glimpse) -> bool {
    ["/proc", "/sys"].iter().any(|top| glimpse.link().starts_with(top))
}

fn is_held(whose: (i32, i32), position: u64, now: Instant) -> bool {
    let mut seen = lock(&SEEN);
    if seen.len() > MAX_SEEN {
        seen.retain(|_, (_, since)| now.duration_since(*since) < 40 * HELD);
    }
    match seen.get(&whose) {
        Some((before, since)) if *before == position => now.duration_since(*since) >= HELD,
        Some(_) | None => {
            seen.insert(whose, (position, now));
            false
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_position_is_held_when_it_has_not_moved_for_a_while() {
        let (reader, now) = ((-1, 3), Instant::now());
        assert!(!is_held(reader, 4096, now));
        assert!(!is_held(reader, 4096, now + HELD / 2));
        assert!(!is_held(reader, 8192, now + HELD), "it has read on");
        assert!(!is_held(reader, 8192, now + HELD * 3 / 2));
        assert!(is_held(reader, 8192, now + HELD * 2));
    }
}
