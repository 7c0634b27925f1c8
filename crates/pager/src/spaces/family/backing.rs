//! Installs the pages of shared memory that no process has mapped.
//!
//! A program can reach such a page again by enlarging its mapping with mremap(2). The page is written to the memory's file,
//! because UFFDIO_COPY needs a mapping.

use crate::server::SharedMemory;
use dunlin_cluster::page_map::{PAGE, PageMap};
use dunlin_sys::procfs::{ProcDir, maps};
use dunlin_sys::shared;
use rustix::fs::{Mode, OFlags};
use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, MetadataExt};

/// The files of a family's shared memory, open for writing.
#[derive(Default)]
pub(in crate::spaces) struct Backing(Vec<SharedMemory>);

impl Backing {
    /// Opens what the windows of these processes show. They should not run meanwhile. A mapping that is gone is no error.
    pub(super) fn of<'a>(spaces: impl Iterator<Item = (Option<i32>, &'a PageMap)>) -> io::Result<Backing> {
        let mut backing = Backing::default();
        for (pid, map) in spaces {
            if let Some(pid) = pid
                && let Err(error) = backing.add(pid, map)
                && error.kind() != io::ErrorKind::NotFound
                && !ProcDir::process(pid).is_ending()
            {
                return Err(io::Error::new(
                    error.kind(),
                    format!("its shared memory cannot be opened: {error}"),
                ));
            }
        }
        Ok(backing)
    }

    fn add(&mut self, pid: i32, map: &PageMap) -> io::Result<()> {
        if map.windows().all(|(.., at)| self.with(at).is_some()) {
            return Ok(());
        }
        let (dir, device) = (ProcDir::process(pid), shared::device()?);
        let mut mappings = maps::parse(&dir.bytes("maps")?).map_err(io::Error::from)?;
        // No file of a user is on that device.
        mappings.retain(|it| it.name == shared::NAME && rustix::fs::makedev(it.device.0, it.device.1) == device);
        for (start, _, at) in map.windows() {
            let mapping = mappings.iter().find(|it| it.start <= start && start < it.end);
            let Some(mapping) = mapping.filter(|_| self.with(at).is_none()) else {
                continue;
            };
            let link = dir.path(&format!("map_files/{:x}-{:x}", mapping.start, mapping.end));
            let path = File::from(rustix::fs::open(link, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?);
            let found = path.metadata()?;
            if (found.dev(), found.ino()) != (device, mapping.inode) {
                return Err(io::ErrorKind::NotFound.into());
            }
            let own = ProcDir::own().path(&format!("fd/{}", path.as_raw_fd()));
            self.0.push(SharedMemory {
                at: at.saturating_sub(mapping.offset + (start - mapping.start)),
                pages: found.len().div_ceil(PAGE),
                file: File::options().read(true).write(true).open(own)?,
            });
        }
        Ok(())
    }

    fn with(&self, at: u64) -> Option<&SharedMemory> {
        self.0.iter().find(|memory| memory.covers(at, at + PAGE))
    }

    /// Installs the page with this shared address. One that an earlier daemon has installed stays as it is.
    pub(super) fn install(&self, at: u64, page: &[u8]) -> io::Result<()> {
        match self.with(at) {
            Some(memory) if memory.present(at, 1)? == 0 => {
                let offset = at - memory.at;
                let length = PAGE.min(memory.file.metadata()?.len().saturating_sub(offset));
                memory.file.write_all_at(&page[..length as usize], offset)
            }
            _ => Ok(()),
        }
    }
}
