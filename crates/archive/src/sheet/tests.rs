use super::*;
use crate::Key;
use rustix::fs::{MemfdFlags, memfd_create};
use std::fs::File;

const KEY: Key = Key([7; 32]);
const PAGES: u64 = 100;

struct Chance(u64);

impl Chance {
    fn below(&mut self, limit: u64) -> u64 {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (self.0 >> 33) % limit
    }
}

/// The byte that fills each page with content, by the page's address.
type Memory = BTreeMap<u64, u8>;

fn content(memory: &Memory, span: Span) -> Vec<u8> {
    let addresses = span
        .runs()
        .flat_map(|(start, length)| (start..start + length as u64).step_by(PAGE_BYTES));
    Vec::from_iter(addresses.map(|address| [memory[&address]; PAGE_BYTES])).concat()
}

fn spans_of(addresses: impl Iterator<Item = u64>) -> Vec<Span> {
    Span::cover(addresses.map(|address| (address, address + PAGE)))
}

#[test]
fn each_checkpoint_has_all_pages_and_writes_only_those_that_have_changed() {
    for seed in 0..20 {
        let (mut chance, mut memory) = (Chance(seed), Memory::new());
        let (mut sheet, mut packs, mut places) = (Sheet::default(), Packs::default(), BTreeMap::new());
        for pack in 0..12 {
            let before = memory.clone();
            for _ in 0..chance.below(PAGES) {
                let address = chance.below(PAGES) * PAGE;
                match chance.below(4) {
                    0 => memory.remove(&address),
                    fill => memory.insert(address, fill as u8),
                };
            }
            let is_same = |address: &u64| before.get(address) == memory.get(address);
            let clean = spans_of(memory.keys().copied().filter(|it| is_same(it) && chance.below(2) == 0));
            let file = File::from(memfd_create("pack", MemfdFlags::CLOEXEC).unwrap());
            let scribe = Scribe {
                writer: Writer::new(file.try_clone().unwrap(), &KEY).unwrap(),
                pack,
                digester: Some(Box::new(|page| [page[0]; 16])),
                retired: (0..pack).filter(|_| chance.below(8) == 0).collect(),
            };
            let store = |span: Span| {
                let clean = clean.iter().find(|it| it.start == span.start).map_or(0, |it| it.pages);
                let read = |wanted, into: &mut [u8]| {
                    into.copy_from_slice(&content(&memory, wanted));
                    Ok(())
                };
                scribe.store(span, (sheet.at(span.start), clean), read).unwrap()
            };
            let spans = spans_of(memory.keys().copied());
            sheet = Sheet(spans.iter().copied().map(store).collect());
            scribe.writer.finish(b"").unwrap();
            packs.0.insert(pack, Arc::new(Reader::open(file, &KEY).unwrap().0));
            packs.0.retain(|number, _| !scribe.retired.contains(number));

            places.retain(|address, pack| is_same(address) && !scribe.retired.contains(pack));
            let parts = sheet.0.iter().flat_map(|Extent(_, parts, _)| parts);
            let written: u32 = parts
                .filter(|part| part.0 == pack)
                .map(|part| part.2.count_ones())
                .sum();
            assert_eq!(written as usize, memory.len() - places.len(), "seed {seed}");
            memory
                .keys()
                .for_each(|address| _ = places.entry(*address).or_insert(pack));
            assert_eq!(Vec::from_iter(sheet.0.iter().map(Extent::span)), spans);
            for extent in &sheet.0 {
                assert!(
                    extent.load(&packs).unwrap() == content(&memory, extent.span()),
                    "seed {seed}"
                );
            }
        }
    }
}

#[test]
fn spans_cover_ranges_in_any_order_and_to_the_byte() {
    let spans = Span::cover([(40 * PAGE, 40 * PAGE + 1), (PAGE + 5, 18 * PAGE), (0, PAGE), (9, 9)]);
    let expected = [(0, 0xffff), (16, 0b11), (32, 1 << 8)].map(|(page, pages)| Span {
        start: page * PAGE,
        pages,
    });
    assert_eq!(spans, expected);
}
