//! Lets a moved process go on seeing the device and inode numbers that its files had, by the [stat shim](dunlin_sys::stat_shim).
//!
//! Programs tell by those numbers whether two names lead to one file, and where a file system ends. See
//! docs/design/file-numbers.md.

mod calls;
mod devices;
pub(crate) mod held;
mod installation;
mod rivals;
mod subject;
mod translation;
mod volumes;

pub(crate) use subject::{Arriving, Subject, tables};
pub(crate) use translation::Translation;

use dunlin_process::files::{FileRef, NestFiles};
use dunlin_process::image::ProcessImage;
use dunlin_process::numbering::{FileNumbering, UsedVolume};
use dunlin_proto::control::Obstacle;
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::stat_shim::renumbering::{Place, ROW_BYTES, Renumbering};
use dunlin_sys::stat_shim::{SWITCHED_OFF, table};
use dunlin_sys::vmcopy;
use std::collections::BTreeSet;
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
    let file_systems = devices::read(dir, files.file_root())?;
    let rules = rules_of(host, image);
    let copied = files.file_root().map_or(&[][..], |root| root.copied());
    let used = BTreeSet::from_iter(image.volumes().chain(copied.iter().copied()));
    let volumes = file_systems.volumes.iter().filter_map(|way| {
        let address = volumes::rule_of(&rules, way).map_or(0, |rule| rule.renumbering);
        let (tag, memory) = extent_of(host, address).unwrap_or((0, 0..0));
        let volume = way.volume;
        (used.contains(&volume) || tag != 0).then_some(UsedVolume { volume, memory, tag })
    });
    let volumes = Vec::from_iter(volumes);
    let mut held = held::read(host, &image.files, &Vec::new());
    if !volumes.is_empty() {
        held.extend(held::read_remade(host, image, &Vec::new())?);
    }
    Ok(FileNumbering {
        volumes,
        file_systems,
        calls: code.filter_map(|it| Some((it.start, search.find(&it).ok()?))).collect(),
        is_switched_off,
        had_database: tables(&image.space).filter_map(read).any(|it| it.had_database),
        held,
    })
}

/// The rules of the stat shim of a process.
fn rules_of(host: i32, image: &ProcessImage) -> Vec<table::Rule> {
    let table = tables(&image.space).find_map(|at| table::read(|length| translation::fetch(host, at, length)));
    table.map(|table| table.rules).unwrap_or_default()
}

/// The tag of the renumbering at an address of a process, and its memory.
fn extent_of(host: i32, address: u64) -> Option<(u64, std::ops::Range<u64>)> {
    let head = |address| Place::read(&translation::fetch(host, address, ROW_BYTES)?);
    let (place, _) = head(Some(address).filter(|address| *address != 0)?)?;
    let (_, length) = head(place.next)?;
    let end = place
        .next
        .checked_add(length as u64)?
        .checked_next_multiple_of(dunlin_sys::PAGE)?;
    Some((place.tag, address..end))
}

/// The renumbering at an address of a process, with the one behind it. That of address 0 is empty.
pub fn renumbering_at(host: i32, address: u64) -> io::Result<Renumbering> {
    let read = |address| Renumbering::read(|length| translation::fetch(host, address, length));
    let both = || {
        let recent = read(address)?;
        let (place, _) = Place::read(recent.bytes())?;
        Some(recent.over(&read(place.next)?))
    };
    match address {
        0 => Ok(Renumbering::default()),
        _ => both().ok_or_else(|| io::Error::other("the process has overwritten the numbers of its files")),
    }
}

/// The obstacle if the source has found a call that cannot be patched. It searches only the files that other nodes show under
/// other numbers.
pub(crate) fn unpatched(image: &ProcessImage, numbering: &FileNumbering) -> Option<Obstacle> {
    let (start, _) = numbering.calls.iter().find(|(_, sites)| !sites.missed.is_empty())?;
    let (code, _) = calls::code(&image.space).find(|(code, _)| code.start == *start)?;
    let why = format!("a stat(2) call in {} cannot be patched", code.path.display());
    Some(calls::unpatched(image.lineage.pid, &why))
}
