//! Sends a page of the essence as its difference from one that the destination has.
//!
//! A program changes few words of its data, stack and thread-local storage between the plan and the freeze. And the control
//! blocks of its threads are nearly equal.

pub mod twins;

use dunlin_sys::PAGE_BYTES;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;

/// Single pages by their addresses. Relatives share the equal ones.
pub type PageStore = BTreeMap<u64, Arc<[u8]>>;

const WORD: usize = 8;
/// An edit begins with a bit for each word of its page.
const MASK_BYTES: usize = PAGE_BYTES / WORD / 8;
/// So many earlier pages are tried as the base of a page that the plan lacks.
const MAX_BACK: usize = 3;
/// The longest list of edits. Each makes the destination allocate a page.
const MAX_EDITS: usize = 4096;
static ZEROS: [u8; PAGE_BYTES] = [0; PAGE_BYTES];

/// One page, as its difference from a base.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PageEdit {
    address: u64,
    /// The base is so many places earlier in the list. With 0 it is the plan's page, or else zeros.
    back: u8,
    /// The mask of the words that differ, and then those words.
    #[serde(with = "dunlin_proto::bytes")]
    bytes: Vec<u8>,
}

/// The single pages of these runs.
pub fn split(runs: &[Pages]) -> impl Iterator<Item = (u64, &[u8])> {
    runs.iter().flat_map(|run| {
        let addresses = (run.address..=u64::MAX).step_by(PAGE_BYTES);
        addresses.zip(run.bytes.as_chunks::<PAGE_BYTES>().0.iter().map(|page| &page[..]))
    })
}

/// Takes the first pages out of a list of single ones, and returns them as edits.
pub fn shorten<'a>(pages: &mut Vec<Pages>, planned: impl Fn(u64) -> Option<&'a [u8]>) -> Vec<PageEdit> {
    let edit = |(at, page): (usize, &Pages)| {
        let from = |back: usize, base: &[u8]| PageEdit {
            address: page.address,
            back: back as u8,
            bytes: difference(base, &page.bytes),
        };
        let shorter = |one, other| std::cmp::min_by_key(one, other, |it: &PageEdit| it.bytes.len());
        match planned(page.address) {
            Some(base) => from(0, base),
            None => (1..=at.min(MAX_BACK))
                .map(|back| from(back, &pages[at - back].bytes))
                .fold(from(0, &ZEROS), shorter),
        }
    };
    let edits = Vec::from_iter(pages.iter().enumerate().take(MAX_EDITS).map(edit));
    pages.drain(..edits.len());
    edits
}

/// Undoes [`shorten`]. `None` if the edits are malformed.
pub fn expand<'a>(pages: &mut Vec<Pages>, edits: &[PageEdit], planned: impl Fn(u64) -> Option<&'a [u8]>) -> Option<()> {
    if edits.len() > MAX_EDITS {
        return None;
    }
    let mut all: Vec<Pages> = Vec::with_capacity(edits.len() + pages.len());
    for edit in edits {
        let address = edit.address;
        let mut bytes = match usize::from(edit.back) {
            0 => planned(address).unwrap_or(&ZEROS).to_vec(),
            back => all[all.len().checked_sub(back)?].bytes.clone(),
        };
        apply(&mut bytes, &edit.bytes)?;
        all.push(Pages { address, bytes });
    }
    all.append(pages);
    *pages = all;
    Some(())
}

fn apply(page: &mut [u8], edit: &[u8]) -> Option<()> {
    let (mask, words) = edit.split_at_checked(MASK_BYTES)?;
    let mut words = words.as_chunks::<WORD>().0.iter();
    for (line, bits) in page
        .as_chunks_mut::<{ 8 * WORD }>()
        .0
        .iter_mut()
        .zip(mask)
        .filter(|it| *it.1 != 0)
    {
        for at in (0..8usize).filter(|at| bits & (1 << at) != 0) {
            line[at * WORD..][..WORD].copy_from_slice(words.next()?);
        }
    }
    Some(())
}

fn difference(base: &[u8], page: &[u8]) -> Vec<u8> {
    let mut bytes = vec![0; MASK_BYTES];
    let lines = base
        .as_chunks::<{ 8 * WORD }>()
        .0
        .iter()
        .zip(page.as_chunks::<{ 8 * WORD }>().0);
    for (line, (old, new)) in lines.enumerate().filter(|(_, (old, new))| old != new) {
        let words = old.as_chunks::<WORD>().0.iter().zip(new.as_chunks::<WORD>().0);
        for (at, (_, word)) in words.enumerate().filter(|(_, (old, new))| old != new) {
            bytes[line] |= 1 << at;
            bytes.extend_from_slice(word);
        }
    }
    bytes
}

/// Consecutive pages with their content.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pages {
    /// The address of the first page.
    pub address: u64,
    /// The content, in whole pages.
    #[serde(with = "dunlin_proto::bytes")]
    pub bytes: Vec<u8>,
}

#[cfg(test)]
mod tests {
    use super::*;
    use dunlin_sys::PAGE;

    fn page(number: u64, fill: u8, last: u8) -> Pages {
        let (address, mut bytes) = (number * PAGE, vec![fill; PAGE_BYTES]);
        bytes[PAGE_BYTES - 1] = last;
        Pages { address, bytes }
    }

    #[test]
    fn only_the_words_that_differ_travel() {
        let base = [7; PAGE_BYTES];
        let planned = |address| (address == PAGE).then_some(&base[..]);
        let all = [page(1, 7, 1), page(2, 9, 2), page(3, 0, 0), page(4, 9, 4)];
        let mut pages = all.to_vec();
        let edits = shorten(&mut pages, planned);
        let words = Vec::from_iter(edits.iter().map(|it| (it.bytes.len() - MASK_BYTES) / WORD));
        assert_eq!((words, pages.len()), (vec![1, 512, 0, 1], 0));
        expand(&mut pages, &edits, planned).unwrap();
        assert_eq!(pages, all);
    }

    #[test]
    fn edits_of_a_peer_are_checked() {
        let mask = |bits| vec![bits; MASK_BYTES];
        for (back, bytes, times) in [
            (1, mask(0), 1),
            (0, mask(1), 1),
            (0, vec![], 1),
            (0, mask(0), MAX_EDITS + 1),
        ] {
            let address = PAGE;
            let edits = vec![PageEdit { address, back, bytes }; times];
            assert_eq!(expand(&mut Vec::new(), &edits, |_| None), None);
        }
    }
}
