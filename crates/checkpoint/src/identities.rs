//! Lets a moved process go on seeing the device and inode numbers that its files had, by the [stat shim](dunlin_sys::stat_shim).
//!
//! Programs tell by those numbers whether two names lead to one file, and where a file system ends. See
//! docs/design/file-numbers.md.

mod calls;
mod devices;
pub(crate) mod held;
mod installation;
pub(crate) mod live;
mod subject;
mod translation;

pub(crate) use subject::{Subject, tables};
pub(crate) use translation::{Arriving, Translation};

use dunlin_process::files::{FileRef, NestFiles};
use dunlin_process::image::ProcessImage;
use dunlin_process::numbering::FileNumbering;
use dunlin_proto::control::Obstacle;
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::stat_shim::{SWITCHED_OFF, table};
use dunlin_sys::vmcopy;
use std::fs::File;
use std::io;

/// Looks at a running process.
pub(crate) fn read(
    (host, dir): (i32, &ProcDir),
    memory: &File,
    image: &ProcessImage,
    files: &NestFiles<'_>,
) -> io::Result<FileNumbering> {
    let environment = dir.bytes("environ").unwrap_or_default();
    let is_switched_off = environment
        .split(|byte| *byte == 0)
        .any(|it| it == SWITCHED_OFF.as_bytes());
    let is_here = |file: &FileRef| file.volume.is_some() || file.served.is_some() && files.view().is_none();
    let mut search = calls::Search::new(dir, image.traits.rights());
    let code = calls::code(&image.space)
        .filter(|it| !is_switched_off && is_here(it.1))
        .map(|it| it.0);
    let read = |address| {
        table::read(|length| {
            let mut bytes = vec![0; length];
            vmcopy::read(memory, address, &mut bytes).ok().map(|()| bytes)
        })
    };
    Ok(FileNumbering {
        file_systems: devices::read(dir)?,
        calls: code.filter_map(|it| Some((it.start, search.find(&it).ok()?))).collect(),
        is_switched_off,
        had_database: tables(&image.space).filter_map(read).any(|it| it.had_database),
        held: held::read(host, &image.files, &Vec::new()),
    })
}

/// The obstacle if the source has found a call that cannot be patched. It searches only the files that other nodes show under
/// other numbers.
pub(crate) fn unpatched(image: &ProcessImage, numbering: &FileNumbering) -> Option<Obstacle> {
    let (start, _) = numbering.calls.iter().find(|(_, sites)| !sites.missed.is_empty())?;
    let (code, _) = calls::code(&image.space).find(|(code, _)| code.start == *start)?;
    let why = format!("a stat(2) call in {} cannot be patched", code.path.display());
    Some(calls::unpatched(image.lineage.pid, &why))
}
