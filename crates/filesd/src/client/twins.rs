//! Keeps a copy of each mapped page, its *twin*, while a process on the file's node can write the file.
//!
//! That process takes no turns. So only the bytes that differ from the twin are written back, and its own writes stay.

use dunlin_sys::{PAGE, PAGE_BYTES};
use std::collections::HashMap;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

/// How many twins the service keeps, of all files.
const MOST: usize = (128 << 20) / PAGE_BYTES;
static COUNT: AtomicUsize = AtomicUsize::new(0);

/// The pages of one file as the kernel has got them, or has last written them back.
#[derive(Default)]
pub(super) struct Twins {
    /// By offset.
    pages: HashMap<u64, Box<[u8; PAGE_BYTES]>>,
    is_full: bool,
}

impl Twins {
    /// The kernel gets these pages, and fills the last one with zeros. Returns `true` once if there are too many.
    pub fn keep(&mut self, offset: u64, bytes: &[u8]) -> bool {
        for (at, page) in (offset..).step_by(PAGE_BYTES).zip(bytes.chunks(PAGE_BYTES)) {
            let mut twin = Box::new([0; PAGE_BYTES]);
            twin[..page.len()].copy_from_slice(page);
            COUNT.fetch_add(self.pages.insert(at, twin).is_none().into(), Relaxed);
        }
        COUNT.load(Relaxed) > MOST && !std::mem::replace(&mut self.is_full, true)
    }

    /// The kernel writes these pages back. Returns the mask of a [patch](dunlin_files::wire::FileCall::Patch).
    pub fn compare(&mut self, offset: u64, bytes: &[u8]) -> Vec<u8> {
        let mut mask = vec![u8::MAX; bytes.len().div_ceil(8)];
        let pages = bytes.chunks(PAGE_BYTES).zip(mask.chunks_mut(PAGE_BYTES / 8));
        for (index, (page, mask)) in (0..).zip(pages) {
            let Some(twin) = self.pages.get_mut(&(offset + index * PAGE)) else {
                continue;
            };
            for (bits, (new, old)) in mask.iter_mut().zip(page.chunks(8).zip(twin.chunks(8))) {
                let differs = new.iter().zip(old).map(|(new, old)| u8::from(new != old));
                *bits = differs.rfold(0, |bits, bit| bits << 1 | bit);
            }
            twin[..page.len()].copy_from_slice(page);
        }
        mask
    }
}

impl Drop for Twins {
    fn drop(&mut self) {
        COUNT.fetch_sub(self.pages.len(), Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_new_stores_and_pages_without_a_twin_are_written() {
        let mut twins = Twins::default();
        twins.keep(PAGE, b"abc");
        assert_eq!(twins.compare(PAGE, b"aBc\0\0\0\0\0\0J"), [0b10, 0b10]);
        assert_eq!(twins.compare(PAGE, b"abc\0\0\0\0\0\0J"), [0b10, 0]);
        assert_eq!(twins.compare(0, b"abc"), [u8::MAX]);
    }
}
