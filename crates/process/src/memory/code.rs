//! Maps the code that a process uses into its blank, before the freeze.
//!
//! Otherwise each process of a tree would begin with hundreds of page faults.

use crate::space::{MappingKind, Space};
use dunlin_sys::pagemap::{self, Query};
use std::collections::BTreeSet;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::time::{Duration, Instant};

const PROT_EXEC: u32 = 4;
/// One fault maps the cached pages of such a window.
const WINDOW: u64 = 64 << 10;
const MAX_WINDOWS: usize = 1024;
/// For all processes of a move. The rest comes on demand.
const FETCH_FOR: Duration = Duration::from_millis(500);
/// Each process gets this time beyond that. It suffices for pages that an earlier one has fetched.
const MAP_FOR: Duration = Duration::from_millis(10);

/// An address in each window of its programs and libraries that a process has mapped.
pub fn in_use(pagemap: &File, space: &Space) -> Vec<u64> {
    let private = || {
        space
            .mappings
            .iter()
            .filter(|it| matches!(it.kind, MappingKind::PrivateFile { .. }))
    };
    let executed = BTreeSet::from_iter(
        private()
            .filter(|it| it.protection & PROT_EXEC != 0)
            .map(|it| it.kind.file()),
    );
    let runs = private()
        .filter(|it| executed.contains(&it.kind.file()))
        .flat_map(|it| pagemap::scan(pagemap, it.start, it.end, Query::HERE).map_while(Result::ok));
    let windows =
        runs.flat_map(|run| (run.start / WINDOW..run.end.div_ceil(WINDOW)).map(move |it| run.start.max(it * WINDOW)));
    windows.take(MAX_WINDOWS).collect()
}

/// Touches those addresses in a blank, and adds its time to `spent`.
pub fn fetch(memory: &File, addresses: &[u64], spent: &mut Duration) {
    let (began, patience) = (Instant::now(), FETCH_FOR.saturating_sub(*spent) + MAP_FOR);
    for address in addresses.iter().take_while(|_| began.elapsed() < patience) {
        // The program gets the error itself, if it uses that page again.
        let _ = memory.read_at(&mut [0], *address);
    }
    *spent += began.elapsed();
}
