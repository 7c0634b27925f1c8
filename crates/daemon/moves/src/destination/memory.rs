//! The memory of arriving processes, which the pager fetches from the nodes that have it.

use crate::destination::Destination;
use crate::error::{ArrivalError, other};
use crate::payload::FrozenProcess;
use dunlin_checkpoint::restore::{Blank, Remade};
use dunlin_cluster::page_map::{MapError, PAGE, PageMap};
use dunlin_pager::spaces::{Claims, Finish, NewSpace, SpaceHandle, Withdrawn};
use dunlin_process::image::space::{MappingKind, Space};
use dunlin_proto::ids::{ImageId, MoveId};
use std::sync::Arc;
use std::time::Duration;

/// Starts to fetch the pages of a process while it still runs at the source.
pub(super) fn fill_ahead(
    destination: &Destination,
    by: MoveId,
    blank: &Blank,
    image: ImageId,
) -> Result<(), ArrivalError> {
    let (uffd, regions) = (blank.userfaultfd().map_err(other)?, blank.regions());
    let mut map = PageMap::new();
    back_all(&mut map, &regions, image).map_err(other)?;
    for (start, pages) in blank.inherited() {
        map.settle(*start, *pages);
    }
    let space = NewSpace {
        id: None,
        pid: Some(blank.tracee.host),
        uffd,
        map,
        connect: destination.arrivals.connect(),
        observer: Arc::new(()),
        claims: None,
        journal: None,
        ahead: Some(blank.memory().map_err(other)?),
    };
    let space = destination
        .tasks
        .pager
        .adopt(space)
        .map_err(|(error, _)| other(error))?;
    destination.ahead.insert(by, blank.tracee.pid, space, image);
    Ok(())
}

/// Stops fetching pages ahead, and returns what has come so far of each process.
pub(super) fn stop_filling<'a>(
    destination: &Destination,
    by: MoveId,
    processes: impl Iterator<Item = &'a FrozenProcess>,
    meanwhile: impl FnOnce() -> Result<(), ArrivalError>,
) -> Result<Vec<Option<Withdrawn>>, ArrivalError> {
    let all = Vec::from_iter(processes.map(|it| (destination.ahead.remove(by, it.essence.lineage.pid), &it.ahead)));
    let begun = Vec::from_iter(all.iter().map(|it| it.0.as_ref().map(|space| space.begin_withdrawal())));
    let done = meanwhile();
    // Each answer is taken, also after an error.
    let came = Vec::from_iter(begun.into_iter().map(|wait| wait.map(|wait| wait()).transpose()));
    done?;
    if all.iter().any(|(space, sent)| space.is_some() != sent.is_some()) {
        return Err(ArrivalError::Protocol(
            "source and destination disagree on what was sent ahead",
        ));
    }
    came.into_iter()
        .map(|it| it.map_err(ArrivalError::PreCopyLost))
        .collect()
}

/// Makes the page map of a process. `came` is the memory that was sent ahead, and how the address space has changed since.
pub(super) fn page_map(
    blank: &Blank,
    process: &FrozenProcess,
    image: ImageId,
    came: Option<(Withdrawn, Remade)>,
) -> Result<(PageMap, Option<Claims>), MapError> {
    let (mut map, claims) = match came {
        None => (page_map_on_demand(process, &blank.regions(), image)?, None),
        Some((came, remade)) => (page_map_after(process, came.map, &remade, image)?, Some(came.claims)),
    };
    for run in &process.essence.hot_pages {
        map.settle(run.address, run.bytes.len() as u64 / PAGE);
    }
    add_shared(&mut map, blank.space(), process, image)?;
    Ok((map, claims))
}

/// Waits for all pages, if the process must not run before they have come.
pub(super) fn await_all(space: &SpaceHandle, process: &FrozenProcess) -> Result<(), ArrivalError> {
    const PATIENCE: Duration = Duration::from_secs(240);
    if !process.all_first {
        return Ok(());
    }
    match space.wait_finished(PATIENCE) {
        Some(Finish::Drained) => Ok(()),
        Some(Finish::Gone | Finish::Withdrawn) => {
            Err(ArrivalError::Pages("its blank was lost while the last pages came"))
        }
        None => Err(ArrivalError::Pages("its last pages did not come in time")),
    }
}

/// Enters the image as the place of all pages in these regions that have no other place yet.
fn back_all(map: &mut PageMap, regions: &[(u64, u64)], image: ImageId) -> Result<(), MapError> {
    for (start, end) in regions {
        map.cover(*start, *end)?;
        map.back_with(*start, (end - start) / PAGE, image, *start)?;
    }
    Ok(())
}

/// Adds the shared memory of a process: the windows that show it, and the places of the pages that its image serves.
fn add_shared(map: &mut PageMap, space: &Space, process: &FrozenProcess, image: ImageId) -> Result<(), MapError> {
    for place in process.shared.iter().filter(|place| place.is_served) {
        back_all(map, &[(place.at, place.at + place.pages * PAGE)], image)?;
    }
    for mapping in &space.mappings {
        let MappingKind::LargeSharedMemory { memory, offset, .. } = mapping.kind else {
            continue;
        };
        let place = process.shared.iter().find(|place| place.memory == memory);
        let place = place.ok_or(MapError::Malformed("shared memory without an address"))?;
        // A mapping can be longer than the memory.
        let pages = place
            .pages
            .saturating_sub(offset / PAGE)
            .min((mapping.end - mapping.start) / PAGE);
        if pages > 0 {
            map.add_window(mapping.start, pages, place.at.saturating_add(offset))?;
        }
    }
    Ok(())
}

/// The page map of an arriving process. If the source does not have a page, the process's own map says where it is. All
/// others are at the source.
fn page_map_on_demand(process: &FrozenProcess, regions: &[(u64, u64)], image: ImageId) -> Result<PageMap, MapError> {
    let mut map = match &process.map {
        Some(earlier) => PageMap::from_image(earlier)?,
        None => PageMap::new(),
    };
    back_all(&mut map, regions, image)?;
    Ok(map)
}

/// The page map after memory was sent ahead: the map of what has come, corrected by what has changed since.
fn page_map_after(
    process: &FrozenProcess,
    mut map: PageMap,
    remade: &Remade,
    image: ImageId,
) -> Result<PageMap, MapError> {
    for (start, end) in &remade.gone {
        map.unmap(*start, *end);
    }
    for (start, end) in &remade.come {
        map.cover(*start, *end)?;
        map.recall(*start, (end - start) / PAGE, image);
    }
    for (start, pages) in process.ahead.iter().flat_map(|ahead| &ahead.stale) {
        map.recall(*start, *pages, image);
    }
    Ok(map)
}
