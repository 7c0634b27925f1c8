//! Hands mapped pages of the file root from one node's cache to the next. A view caches nothing else.

use super::held::{Holding, link_at};
use dunlin_process::descriptors::DescriptionKind;
use dunlin_process::descriptors::file::unwritten;
use dunlin_process::obstacle::obstacle;
use dunlin_process::space::MappingKind;
use dunlin_proto::control::Obstacle;
use dunlin_sys::fdcalls::flush;
use dunlin_sys::procfs::ProcDir;
use rustix::fs::{AtFlags, Mode, OFlags, StatxFlags, statx};
use std::collections::BTreeSet;
use std::io;
use std::os::fd::AsFd;

/// Opens and closes each mapped file that the processes may have changed. A view then writes the dirty pages back, drops
/// the others, and has the present size. The processes must be stopped.
pub(super) fn settle(all: &[Holding<'_>]) -> Result<(), Box<Obstacle>> {
    let descriptions = all.iter().flat_map(|process| &process.files.descriptions);
    let written = descriptions.filter_map(|description| match &description.kind {
        DescriptionKind::Served(served) if description.flags & OFlags::ACCMODE.bits() != 0 => served.file.numbered(),
        _ => None,
    });
    let (written, mut done) = (BTreeSet::from_iter(written), BTreeSet::new());
    for process in all {
        let mut mappings = None;
        for mapping in &process.space.mappings {
            let (file, writable) = match mapping.kind {
                MappingKind::SharedFile { file, writable, .. } => (file, writable),
                MappingKind::PrivateFile { file, .. } => (file, false),
                _ => continue,
            };
            let Some(file) = process.space.files.get(file as usize) else {
                continue;
            };
            if !file
                .numbered()
                .is_some_and(|number| (writable || written.contains(&number)) && done.insert(number))
            {
                continue;
            }
            let settled = link_at(process.host, mapping.start, &mut mappings).and_then(|link| {
                let link = ProcDir::process(process.host).path(&link);
                let own = rustix::fs::open(link, OFlags::RDONLY | OFlags::CLOEXEC | OFlags::NONBLOCK, Mode::empty())?;
                flush(own.as_fd())?;
                statx(&own, "", AtFlags::EMPTY_PATH, StatxFlags::SIZE)?;
                io::Result::Ok(())
            });
            settled.map_err(|error| {
                let (why, hint) = unwritten(&error);
                obstacle(process.pid, "file", file.as_path().display(), why, hint)
            })?;
        }
    }
    Ok(())
}
