//! Compares a parked process with its copy in full, for tests: all pages, registers and descriptors.
//!
//! This reads every page on both nodes during the freeze, so it takes time in proportion to the memory.

use crate::digest::Digest;
use crate::restore::Blank;
use dunlin_process::descriptors::{DescriptionKind, Files};
use dunlin_process::image::Essence;
use dunlin_process::machine::{origin, vdso, xsave};
use dunlin_process::space::{MappingKind, Space};
use dunlin_sys::procfs::fdinfo::FdInfo;
use dunlin_sys::procfs::{ProcDir, maps};
use std::collections::BTreeMap;

const O_CLOEXEC: u32 = 0o2_000_000;
/// These two matter only while a path is looked up.
const O_NOFOLLOW: u32 = 0o400_000;
const O_DIRECTORY: u32 = 0o200_000;
const O_LARGEFILE: u32 = 0o100_000;

/// Compares the address ranges, protections and kinds of the copy's mappings with the wanted ones. The range `without`
/// is left out.
pub fn compare_space(host: i32, space: &Space, without: (u64, u64)) -> Result<(), String> {
    type Run = (u64, u64, u32, bool, bool);
    let join = |all: &mut dyn Iterator<Item = Run>| {
        let mut runs: Vec<Run> = Vec::new();
        for run in all {
            match runs.last_mut() {
                Some(last) if last.1 == run.0 && (last.2, last.3, last.4) == (run.2, run.3, run.4) => last.1 = run.1,
                _ => runs.push(run),
            }
        }
        runs
    };
    let is_given = |m: &maps::Mapping| m.name == b"[vsyscall]" || vdso::is_part(m) || origin::is_part(m);
    let text = ProcDir::process(host).bytes("maps").map_err(|e| e.to_string())?;
    let all = maps::parse(&text).map_err(|e| e.to_string())?;
    let here = all
        .iter()
        .filter(|m| !(is_given(m) || m.start >= without.0 && m.end <= without.1));
    let here = join(&mut here.map(|m| {
        let protection = m.protection();
        (m.start, m.end, protection, m.shared, m.has_file())
    }));
    let wanted = space
        .mappings
        .iter()
        .filter(|m| !matches!(m.kind, MappingKind::Kernel(_)));
    let wanted = join(&mut wanted.map(|m| {
        let shared = matches!(
            m.kind,
            MappingKind::SharedFile { .. }
                | MappingKind::SharedMemory { .. }
                | MappingKind::LargeSharedMemory { .. }
                | MappingKind::Segment { .. }
                | MappingKind::CarriedFile { .. }
                | MappingKind::SystemV(_)
                | MappingKind::AioRing
        );
        let is_anonymous = matches!(m.kind, MappingKind::Anonymous | MappingKind::Droppable);
        (m.start, m.end, m.protection, shared, !is_anonymous)
    }));
    let differs = wanted
        .iter()
        .find(|run| !here.contains(run))
        .map(|run| ("is missing", run));
    let differs = differs.or_else(|| {
        here.iter()
            .find(|run| !wanted.contains(run))
            .map(|run| ("is too much", run))
    });
    match differs {
        Some((how, (start, end, protection, shared, file))) => Err(format!(
            "the mapping {start:x}-{end:x} (protection {protection}, shared {shared}, of a file {file}) {how} in the copy"
        )),
        None => Ok(()),
    }
}

/// Compares the pages. Returns how many are equal, or describes the first difference.
pub fn compare_pages(source: &Digest, copy: &Digest) -> Result<u64, String> {
    let copy: BTreeMap<u64, u64> = copy.iter().copied().collect();
    for (address, hash) in source {
        match copy.get(address) {
            Some(other) if other == hash => {}
            Some(_) => return Err(format!("page {address:x} differs")),
            None => return Err(format!("page {address:x} is missing in the copy")),
        }
    }
    let source: BTreeMap<u64, u64> = source.iter().copied().collect();
    match copy.keys().find(|address| !source.contains_key(address)) {
        Some(address) => Err(format!("page {address:x} is in the copy only")),
        None => Ok(source.len() as u64),
    }
}

/// Compares the threads of a loaded blank with the captured ones.
pub fn compare_threads(blank: &Blank, essence: &Essence) -> Result<(), String> {
    for wanted in &essence.threads {
        let found = blank.read_thread(wanted.tid).map_err(|e| e.to_string())?;
        let (registers, xstate) = found.ok_or(format!("thread {} is missing in the copy", wanted.tid))?;
        // If a sleep was over before the thread could fall asleep again, the registers already have the result of the
        // call.
        let slept = wanted.sleep.is_some();
        let same = |(index, (a, b)): (usize, (&u64, &u64))| a == b || (slept && matches!(index, 10 | 15));
        let pairs = wanted.registers.iter().zip(&registers).enumerate();
        if let Some((index, (a, b))) = pairs.clone().find(|pair| !same(*pair)) {
            return Err(format!("register {index} of thread {} is {b:x}, not {a:x}", wanted.tid));
        }
        let converted = blank.xstate_of(wanted).map_err(|e| e.to_string())?;
        if !xsave::is_same(&xstate, &converted, xsave::here()) {
            return Err(format!("the extended state of thread {} differs", wanted.tid));
        }
    }
    Ok(())
}

/// Compares the descriptor table of the copy with the wanted one.
pub fn compare_files(host: i32, files: &Files) -> Result<(), String> {
    let dir = ProcDir::process(host);
    let numbers = dir.numbers("fd").map_err(|e| e.to_string())?;
    let wanted: Vec<i32> = files.table.iter().map(|d| d.number).collect();
    if numbers != wanted {
        return Err(format!("the copy has descriptors {numbers:?}, not {wanted:?}"));
    }
    for descriptor in &files.table {
        let number = descriptor.number;
        let text = dir.text(&format!("fdinfo/{number}")).map_err(|e| e.to_string())?;
        let found = FdInfo::parse(&text).map_err(|e| e.to_string())?;
        let description = &files.descriptions[descriptor.description as usize];
        let flags = (found.flags ^ description.flags) & !(O_CLOEXEC | O_LARGEFILE | O_NOFOLLOW | O_DIRECTORY);
        if flags != 0 || (found.flags & O_CLOEXEC != 0) != descriptor.close_on_exec {
            return Err(format!(
                "descriptor {number} has flags {:o}, not {:o}",
                found.flags, description.flags
            ));
        }
        let is_shared = matches!(&description.kind, DescriptionKind::Served(served) if served.has_shared_offset());
        if found.position != description.position && !is_shared {
            let (is, was) = (found.position, description.position);
            return Err(format!("descriptor {number} is at offset {is}, not {was}"));
        }
        let same = description.kind.is_shown_by(&text).map_err(|e| e.to_string())?;
        if !same {
            return Err(format!("descriptor {number} is not {:?}, but {text}", description.kind));
        }
    }
    Ok(())
}
