//! Finds the files that a process can write.

use dunlin_files::local::Inode;
use dunlin_sys::holders::{self, Access};
use dunlin_sys::procfs::{self, ProcDir};
use dunlin_sys::stall::{Subject, Task};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::time::Duration;

const READ_MAPS: Task = Task::per_call("maps", Duration::from_secs(2));

/// The shared mappings of a process that are writable or can become so, each with its link in /proc.
pub(super) fn writable_mappings(process: i32) -> io::Result<Vec<(PathBuf, Inode)>> {
    let directory = ProcDir::process(process);
    let read = move || {
        let all = procfs::maps::parse(&directory.bytes("maps").unwrap_or_default()).unwrap_or_default();
        let shared = all.iter().filter(|mapping| mapping.shared && mapping.has_file());
        let links = shared.map(|mapping| directory.path(&format!("map_files/{:x}-{:x}", mapping.start, mapping.end)));
        // The link has the access mode of the description.
        let is_writable = |link: &PathBuf| {
            link.symlink_metadata()
                .is_ok_and(|found| found.permissions().mode() & 0o200 != 0)
        };
        let files = links.filter(is_writable).filter_map(|link| {
            let (device, inode) = holders::identify(&link)?;
            Some((link, Inode(device, inode)))
        });
        files.collect()
    };
    READ_MAPS.run(Subject::Process(process), read).map_err(|_| {
        let why = format!("PID {process} on the machine may map its files, and its memory does not answer");
        io::Error::new(io::ErrorKind::ResourceBusy, why)
    })
}

/// Whether a process may have a context of Linux AIO.
pub(super) fn may_have_aio(process: i32) -> bool {
    let read = move || ProcDir::process(process).bytes("maps").unwrap_or_default();
    let has_ring = |maps: Vec<u8>| {
        let mut lines = maps.split(|byte| *byte == b'\n');
        lines.any(|line| line.ends_with(b" /[aio] (deleted)"))
    };
    READ_MAPS.run(Subject::Process(process), read).map_or(true, has_ring)
}

/// The files that a process can write through its mappings.
pub(super) fn mapped_for_writing(process: i32) -> io::Result<Vec<Inode>> {
    Ok(writable_mappings(process)?.into_iter().map(|(_, file)| file).collect())
}

/// Those, and the ones that it can write through its descriptors.
pub(super) fn writable_by(process: i32) -> io::Result<Vec<Inode>> {
    let regular = holders::descriptors(process).filter(|descriptor| descriptor.kind.is_file());
    let open = regular.filter(|descriptor| descriptor.has(Access::Write));
    // A mapping is made before its descriptor is closed, so the mappings come second.
    let mut all = Vec::from_iter(open.map(|descriptor| Inode(descriptor.file.0, descriptor.file.1)));
    all.extend(mapped_for_writing(process)?);
    Ok(all)
}
