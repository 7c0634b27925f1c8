//! The memory of arriving processes, which the pager fetches from the nodes that have it.

use crate::moves::destination::Incoming;
use crate::moves::payload::FrozenProcess;
use dunlin_cluster::page_map::{MapError, PAGE, PageMap};
use dunlin_pager::segments::Window;
use dunlin_pager::spaces::{Finish, NewSpace, Withdrawn};
use dunlin_process::image::space::{Mapping, MappingKind, Space};
use dunlin_process::restore::Remade;
use dunlin_process::steps;
use dunlin_proto::ids::{ImageId, SegmentId};
use dunlin_proto::relocation::Reason;
use std::sync::Arc;
use std::time::Duration;

impl Incoming {
    /// Starts to fetch the pages of a process while it still runs at the source.
    pub(super) fn fill_ahead(&mut self, index: usize) -> Result<(), Reason> {
        let image = self.prepared[index].image;
        let blank = &self.blanks[index];
        let (uffd, regions) = (blank.userfaultfd().map_err(|e| e.to_string())?, blank.regions());
        let mut map = PageMap::new();
        back_all(&mut map, &regions, image).map_err(|e| e.to_string())?;
        let space = NewSpace {
            id: None,
            pid: Some(blank.tracee.host),
            uffd,
            map,
            connect: self.mover.arrivals.connect(),
            observer: Arc::new(()),
            claims: None,
            journal: None,
            ahead: Some(blank.memory().map_err(|e| e.to_string())?),
        };
        let space = self.mover.pager.adopt(space).map_err(|(error, _)| error.to_string())?;
        self.mover.ahead.insert(self.id, blank.tracee.pid, space, image);
        Ok(())
    }

    /// Stops fetching pages ahead, and returns what has come so far.
    pub(super) fn stop_filling(&self, index: usize, process: &FrozenProcess) -> Result<Option<Withdrawn>, Reason> {
        let pid = self.blanks[index].tracee.pid;
        match (self.mover.ahead.remove(self.id, pid), &process.ahead) {
            (Some(space), Some(_)) => match space.withdraw() {
                Ok(withdrawn) => Ok(Some(withdrawn)),
                Err(how) => Err(format!("the memory that came ahead is lost ({how:?})").into()),
            },
            (None, None) => Ok(None),
            (Some(_), None) | (None, Some(_)) => Err("source and destination disagree on what was sent ahead".into()),
        }
    }

    /// Makes the page map of a process. `came` is the memory that was sent ahead,
    /// and how the address space has changed since.
    pub(super) fn make_page_map(
        &mut self,
        index: usize,
        process: &FrozenProcess,
        came: Option<(Withdrawn, Remade)>,
    ) -> Result<(), Reason> {
        let image = self.prepared[index].image;
        let blank = &self.blanks[index];
        let regions = blank.regions();
        let (mut map, claims) = match came {
            None => (page_map(process, &regions, image).map_err(|e| e.to_string())?, None),
            Some((came, remade)) => {
                let map = page_map_after(process, came.map, &remade, image).map_err(|e| e.to_string())?;
                (map, Some(came.claims))
            }
        };
        add_shared(&mut map, blank.space(), process, image).map_err(|e| e.to_string())?;
        let space = self.unserved(index).ok_or("its memory was not prepared")?;
        (space.map, space.claims) = (map, claims);
        steps::mark("making the page map");
        Ok(())
    }

    /// Serves the segments that a process uses. It does not run yet, but may need their pages while it is restored.
    pub(super) fn attach_segments(&mut self, index: usize) -> Result<(), Reason> {
        let blank = &mut self.blanks[index];
        for (segment, uffd) in blank.take_segments() {
            let attached = self
                .mover
                .segments
                .attach(segment, uffd, windows(blank.space(), segment));
            attached.map_err(|e| format!("its shared memory: {e}"))?;
        }
        Ok(())
    }

    /// Fails if the process has changed a mapping of a segment since the plan was made.
    pub(super) fn check_segments(&self, index: usize, process: &FrozenProcess) -> Result<(), Reason> {
        fn segments(space: &Space) -> impl Iterator<Item = &Mapping> {
            space.mappings.iter().filter(|mapping| mapping.kind.segment().is_some())
        }
        let planned = segments(&self.prepared[index].plan.image.space);
        match process
            .essence
            .space
            .as_ref()
            .is_none_or(|now| segments(now).eq(planned))
        {
            true => Ok(()),
            false => Err(Reason {
                is_passing: true,
                ..Reason::from("it has mapped or unmapped shared memory meanwhile")
            }),
        }
    }

    /// Waits for all pages, if the process must not run before they have come.
    pub(super) fn await_all(&self, index: usize, process: &FrozenProcess) -> Result<(), Reason> {
        const PATIENCE: Duration = Duration::from_secs(240);
        if process.ahead.as_ref().is_none_or(|ahead| !ahead.all_first) {
            return Ok(());
        }
        match self.spaces[&index].wait_finished(PATIENCE) {
            Some(Finish::Drained) => Ok(()),
            Some(Finish::Gone | Finish::Withdrawn) => Err("its blank was lost while the last pages came".into()),
            None => Err("its last pages did not come in time".into()),
        }
    }
}

/// Where a process has a segment mapped.
fn windows(space: &Space, wanted: SegmentId) -> Vec<Window> {
    let window = |mapping: &Mapping| match mapping.kind {
        MappingKind::Segment { segment, offset, .. } if segment == wanted => Some(Window {
            start: mapping.start,
            bytes: mapping.end - mapping.start,
            offset,
        }),
        _ => None,
    };
    space.mappings.iter().filter_map(window).collect()
}

/// Enters the image as the place of all pages in these regions that have no other place yet.
fn back_all(map: &mut PageMap, regions: &[(u64, u64)], image: ImageId) -> Result<(), MapError> {
    for (start, end) in regions {
        map.cover(*start, *end)?;
        map.back_with(*start, (end - start) / 4096, image, *start)?;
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
fn page_map(process: &FrozenProcess, regions: &[(u64, u64)], image: ImageId) -> Result<PageMap, MapError> {
    let mut map = match &process.map {
        Some(earlier) => PageMap::from_image(earlier)?,
        None => PageMap::new(),
    };
    back_all(&mut map, regions, image)?;
    for run in &process.essence.hot_pages {
        map.settle(run.address, run.bytes.len() as u64 / 4096);
    }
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
        map.recall(*start, (end - start) / 4096, image);
    }
    for (start, pages) in process.ahead.iter().flat_map(|ahead| &ahead.stale) {
        map.recall(*start, *pages, image);
    }
    for run in &process.essence.hot_pages {
        map.settle(run.address, run.bytes.len() as u64 / 4096);
    }
    Ok(map)
}
