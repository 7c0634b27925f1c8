//! Keeps in a process what it has learned on the machine where it started: its vDSO, and the features of its CPU.
//!
//! Each is a private mapping of a sealed memfd with a name of its own. So a child inherits it, an exec drops it, and no
//! daemon has to remember it. A process that has only run on equal machines has neither.
//!
//! A user can make such mappings, too. They are parsed as input, and say nothing about any other process.

use super::vdso::{self, Vdso};
use crate::space::{MappingKind, Space};
use dunlin_proto::form;
use dunlin_sys::PAGE;
use dunlin_sys::procfs::{ProcDir, maps};
use rustix::fs::{MemfdFlags, SealFlags, fcntl_add_seals, fcntl_get_seals, memfd_create};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::os::fd::OwnedFd;

const BRIDGE: &str = "dunlin-vdso";
const FEATURES: &str = "dunlin-cpu";
const MAX_RECORD_BYTES: u64 = 2 * vdso::MAX_BYTES;
const SEALS: SealFlags = SealFlags::WRITE.union(SealFlags::GROW).union(SealFlags::SHRINK);

/// What a process has from its first machine.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FirstMachine {
    /// The vDSO whose addresses the program has. `None` if it is that of the kernel.
    pub vdso: Option<Vdso>,
    /// The CPU that the program has seen. `None` if it is that of the machine.
    pub cpu: Option<Seen>,
}

/// The features of a CPU that a program has seen.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Seen {
    /// Their names.
    pub features: Vec<String>,
    /// The [code](code_of) that the program had then. A library that it loads later asks the CPU again.
    pub code: BTreeSet<u64>,
}

/// Whether a mapping holds a part of a [`FirstMachine`]. It is no part of the program.
pub fn is_part(mapping: &maps::Mapping) -> bool {
    is_named(mapping, BRIDGE) || is_named(mapping, FEATURES)
}

fn is_named(mapping: &maps::Mapping, name: &str) -> bool {
    let rest = mapping.name.strip_prefix(b"/memfd:");
    !mapping.shared && rest.and_then(|rest| rest.strip_suffix(b" (deleted)")) == Some(name.as_bytes())
}

/// The files whose code a process has mapped: a hash of each path, and the path.
pub fn code_of(space: &Space) -> impl Iterator<Item = (u64, &[u8])> {
    const PROT_EXEC: u32 = 4;
    let code = space.mappings.iter().filter(|m| m.protection & PROT_EXEC != 0);
    let files = code.filter_map(|m| match m.kind {
        MappingKind::PrivateFile { file, .. } => space.files.get(file as usize),
        _ => None,
    });
    files.map(|file| {
        let hash = *blake3::hash(&file.path).as_bytes();
        (u64::from_le_bytes(std::array::from_fn(|at| hash[at])), &file.path[..])
    })
}

impl FirstMachine {
    /// Reads it from the mappings of a process. `None` if the program has changed or forged them.
    pub fn read<'a>(dir: &ProcDir, mappings: impl IntoIterator<Item = &'a maps::Mapping>) -> Option<FirstMachine> {
        let mut origin = FirstMachine::default();
        for mapping in mappings.into_iter().filter(|m| is_part(m)) {
            if is_named(mapping, FEATURES) {
                origin.cpu = Some(record(dir, mapping)?);
                continue;
            }
            let vdso: Vdso = record(dir, mapping)?;
            let is_in_place = vdso.is_sound() && vdso.range() == (mapping.start, mapping.end);
            if !is_in_place || origin.vdso.replace(vdso).is_some() {
                return None;
            }
        }
        Some(origin)
    }
}

/// The file for a bridge with this content, which is to be mapped at the place of the vDSO.
pub fn bridge_file(vdso: &Vdso, bridge: &[u8]) -> io::Result<OwnedFd> {
    file(BRIDGE, bridge, vdso)
}

/// The file for what a program has seen. One page of it is to be mapped anywhere.
pub fn features_file(seen: &Seen) -> io::Result<OwnedFd> {
    file(FEATURES, &[0; PAGE as usize], seen)
}

/// The record follows the part of the file that is mapped.
fn file(name: &str, mapped: &[u8], record: &impl Serialize) -> io::Result<OwnedFd> {
    let flags = MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING | MemfdFlags::NOEXEC_SEAL;
    let mut file = File::from(memfd_create(name, flags)?);
    file.write_all(mapped)?;
    file.write_all(&form::encode(record)?)?;
    fcntl_add_seals(&file, SEALS)?;
    Ok(file.into())
}

fn record<T: DeserializeOwned>(dir: &ProcDir, mapping: &maps::Mapping) -> Option<T> {
    let path = dir.path(&format!("map_files/{:x}-{:x}", mapping.start, mapping.end));
    let mut file = File::open(path).ok()?;
    fcntl_get_seals(&file).ok().filter(|seals| seals.contains(SEALS))?;
    file.seek(SeekFrom::Start(mapping.length())).ok()?;
    let mut bytes = Vec::new();
    file.take(MAX_RECORD_BYTES).read_to_end(&mut bytes).ok()?;
    form::decode(&bytes).ok()
}
