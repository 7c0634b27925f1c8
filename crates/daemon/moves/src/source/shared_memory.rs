//! Gives the large shared memory of frozen processes shared addresses, and serves it.
//!
//! Some of its pages may still be on earlier nodes. Then the memory keeps its shared addresses, because the page map says
//! by them where the pages are.

use crate::memory::shared::{SharedPlace, open_served};
use crate::payload::FrozenProcess;
use crate::source::frozen::FrozenMove;
use crate::source::prepared::Context;
use dunlin_checkpoint::capture::freeze::Frozen;
use dunlin_cluster::page_map::{PAGE, PageMap, Place, SHARED};
use dunlin_process::error::CaptureError;
use dunlin_process::image::space::MappingKind;
use dunlin_proto::ids::{ImageId, MoveId};
use std::collections::BTreeMap;

/// The alignment of shared addresses: that of the largest pages of a page table.
const ALIGNMENT: u64 = 1 << 30;

/// One shared memory of the processes.
struct Memory {
    pages: u64,
    /// The index of the first process that has it mapped. Its image serves the memory.
    server: usize,
    /// The shared address, if it has one from an earlier move.
    at: Option<u64>,
}

impl FrozenMove {
    /// Serves the large shared memory of the processes, and adds to their state where it is. `processes` are in the order
    /// of the stopped ones.
    pub(super) fn place_shared(
        &mut self,
        context: &Context,
        processes: &mut [FrozenProcess],
    ) -> Result<(), CaptureError> {
        let stopped = &self.prepared.process_set.stopped;
        let mut memories = memories(stopped);
        if memories.is_empty() {
            return Ok(());
        }
        let mut maps: Vec<Option<PageMap>> = Vec::new();
        // What the page maps of all processes say of shared memory.
        let mut kept = PageMap::new();
        for frozen in stopped {
            let withdrawn = self.held.withdrawn.get(&frozen.source.pid);
            let mut map = withdrawn.map(|withdrawn| withdrawn.map.clone());
            if let Some(map) = &mut map {
                for (start, memory, offset) in mapped(frozen) {
                    if let Place::Shared(at) = map.lookup(start) {
                        memories
                            .entry(memory)
                            .and_modify(|memory| memory.at = Some(at - offset));
                    }
                }
                kept.absorb(map.take_shared());
                map.close_windows();
            }
            maps.push(map);
        }
        give_addresses(&mut memories, &kept);
        let images: BTreeMap<ImageId, MoveId> = processes.iter().flat_map(|process| process.images.clone()).collect();
        for (index, frozen) in stopped.iter().enumerate() {
            let mut places: BTreeMap<u64, SharedPlace> = BTreeMap::new();
            for (_, number, _) in mapped(frozen) {
                let Some(Memory {
                    pages,
                    server,
                    at: Some(at),
                }) = memories.get(&number)
                else {
                    continue;
                };
                places.entry(*at).or_insert(SharedPlace {
                    memory: number,
                    at: *at,
                    pages: *pages,
                    is_served: *server == index,
                });
            }
            if places.is_empty() {
                continue;
            }
            let (pid, process) = (frozen.source.pid, &mut processes[index]);
            process.shared = places.into_values().collect();
            process.images = images.iter().map(|(image, by)| (*image, *by)).collect();
            for place in process.shared.iter().filter(|place| place.is_served) {
                let of_memory = kept.take(place.at, place.at + place.pages * PAGE);
                if of_memory.regions().next().is_some() {
                    maps[index].get_or_insert_default().absorb(of_memory);
                }
            }
            if let Some(map) = &maps[index] {
                process.map = Some(map.to_image());
            }
            if let Some(image) = self.held.images.get(&pid) {
                let served = open_served(frozen.source.host, &process.shared)?;
                context.mover.tasks.images.set_shared(*image, served);
            }
            self.held.shared.insert(pid, process.shared.clone());
        }
        Ok(())
    }
}

/// The first address of each mapping of large shared memory, the memory's inode, and the offset in it.
fn mapped(frozen: &Frozen) -> impl Iterator<Item = (u64, u64, u64)> + '_ {
    let mappings = frozen.source.plan.image.space.mappings.iter();
    mappings.filter_map(|mapping| match mapping.kind {
        MappingKind::LargeSharedMemory { memory, offset, .. } => Some((mapping.start, memory, offset)),
        _ => None,
    })
}

/// The large shared memory of the processes, by inode.
fn memories(stopped: &[Frozen]) -> BTreeMap<u64, Memory> {
    let mut memories = BTreeMap::new();
    for (server, frozen) in stopped.iter().enumerate() {
        for mapping in &frozen.source.plan.image.space.mappings {
            if let MappingKind::LargeSharedMemory { memory, length, .. } = mapping.kind {
                memories.entry(memory).or_insert(Memory {
                    pages: length.div_ceil(PAGE),
                    server,
                    at: None,
                });
            }
        }
    }
    memories
}

/// Gives each memory that has none a shared address above all that are in use.
fn give_addresses(memories: &mut BTreeMap<u64, Memory>, kept: &PageMap) {
    let in_use = memories.values().filter_map(|memory| Some((memory.at?, memory.pages)));
    let ends = in_use.chain(kept.regions()).map(|(at, pages)| at + pages * PAGE);
    let mut next = ends.max().unwrap_or(SHARED);
    for memory in memories.values_mut().filter(|memory| memory.at.is_none()) {
        next = next.next_multiple_of(ALIGNMENT);
        memory.at = Some(next);
        next += memory.pages * PAGE;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shared_memory_keeps_its_address_and_new_memory_gets_a_free_one() {
        let memory = |pages, at| Memory { pages, server: 0, at };
        let mut memories = BTreeMap::from([
            (1, memory(10, None)),
            (2, memory(ALIGNMENT / PAGE, Some(SHARED))),
            (3, memory(10, None)),
        ]);
        let mut kept = PageMap::new();
        kept.add_region(SHARED + ALIGNMENT, 5).unwrap();
        give_addresses(&mut memories, &kept);
        let given: Vec<u64> = memories.values().map(|memory| memory.at.unwrap()).collect();
        assert_eq!(given, [SHARED + 2 * ALIGNMENT, SHARED, SHARED + 3 * ALIGNMENT]);
    }
}
