//! Searches the code of a program's C library, and finds room for a shim near it.

use dunlin_sys::procfs::maps::Mapping;
use dunlin_sys::vmcopy;
use std::fs::File;

/// How many bytes of a mapping are searched for call sites, and in how many mappings.
const MAX_CODE_BYTES: u64 = 16 << 20;
const MAX_SEARCHED: usize = 4;
/// How far the shim may be from the first call site.
const REACH: u64 = (1 << 31) - 2 * MAX_CODE_BYTES;

/// The first result of `find`, which gets some code and its address.
pub fn search_c_library<T>(memory: &File, mappings: &[Mapping], find: impl Fn(&[u8], u64) -> Option<T>) -> Option<T> {
    // A program without a C library may be linked statically.
    let is_static = !mappings.iter().any(is_c_library);
    let is_searched = |m: &&Mapping| m.execute && !m.shared && m.has_file() && (is_static || is_c_library(m));
    let mut searched = mappings.iter().filter(is_searched).take(MAX_SEARCHED);
    searched.find_map(|m| find(&content(memory, m, MAX_CODE_BYTES)?, m.start))
}

/// The arguments of mmap(2) for a shim.
pub fn mmap_arguments(address: u64, bytes: u64) -> [u64; 6] {
    const PROT_READ_EXEC: u64 = 5;
    /// MAP_PRIVATE, MAP_ANONYMOUS and MAP_FIXED_NOREPLACE.
    const MAP_FLAGS: u64 = 0x10_0022;
    [address, bytes, PROT_READ_EXEC, MAP_FLAGS, u64::MAX, 0]
}

/// Whether its name is that of glibc or musl.
pub fn is_c_library(mapping: &Mapping) -> bool {
    let file = mapping.name.rsplit(|byte| *byte == b'/').next().unwrap_or_default();
    let names = ["libc.so", "libc-2.", "libpthread", "ld-musl"];
    names.iter().any(|name| file.starts_with(name.as_bytes()))
}

/// The first bytes of a mapping.
pub fn content(memory: &File, mapping: &Mapping, max_bytes: u64) -> Option<Vec<u8>> {
    let mut bytes = vec![0; mapping.length().min(max_bytes) as usize];
    vmcopy::read(memory, mapping.start, &mut bytes).ok().map(|()| bytes)
}

/// Free places for so many bytes within reach of an address, the best first. None is in the way of the heap or right below the stack.
///
/// A program may count on a hole that it has made. It is least likely to have made a large gap above its libraries.
pub fn free_places(mappings: &[Mapping], near: u64, bytes: u64) -> Vec<u64> {
    const LARGE_GAP: u64 = 16 << 20;
    let lowest = mappings.first().and_then(|first| first.start.checked_sub(bytes));
    let mut pages = Vec::from_iter(lowest.map(|page| (false, page)));
    for (below, above) in mappings.iter().zip(mappings.iter().skip(1)) {
        let gap = above.start.saturating_sub(below.end);
        let is_large = gap >= LARGE_GAP;
        if is_large && below.end > near && below.name != b"[heap]" {
            pages.push((false, below.end));
        } else if gap >= bytes && above.name != b"[stack]" {
            pages.push((true, above.start - bytes));
        }
    }
    pages.retain(|(_, page)| page.abs_diff(near) < REACH);
    pages.sort_by_key(|(is_hole, page)| (*is_hole, page.abs_diff(near)));
    pages.into_iter().map(|(_, page)| page).collect()
}
