//! Puts the [mark] into the C library and the dynamic linker of a running program, so that its private mappings of files are notified.
//!
//! The changed page is private memory. So it moves with the process, children inherit it, and it ends with execve(2).

use crate::tracee::code::content;
use dunlin_sys::mutex::lock;
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::procfs::maps::{self, Mapping};
use dunlin_sys::shared::mark::{self, HEAD_BYTES};
use dunlin_sys::stat_shim::SWITCHED_OFF;
use dunlin_sys::vmcopy;
use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::sync::Mutex;

const MAX_CODE_BYTES: u64 = 16 << 20;
const MAX_KNOWN: usize = 256;
const C_LIBRARIES: &[&str] = &["libc.so", "libc-2.", "ld-musl-"];
/// glibc's has a copy of mmap(2), which dlopen(3) uses.
const DYNAMIC_LINKERS: &[&str] = &["ld-linux-x86-64.so", "ld-2."];

/// A user, and the device, inode and length of mapped code. A user can change his copy of it, so none counts for others.
type Code = (u32, (u32, u32), u64, u64);

/// Remembers where code has mmap(2).
#[derive(Default)]
pub struct Marker(Mutex<BTreeMap<Code, Option<usize>>>);

impl Marker {
    /// Returns whether the C library of a task's process has the mark now.
    pub fn mark(&self, host: i32) -> io::Result<bool> {
        let (dir, memory) = (ProcDir::process(host), vmcopy::open_mem_writable(host)?);
        let (status, mappings) = (dir.status()?, maps::parse(&dir.bytes("maps")?)?);
        let mark = |code: &Mapping| {
            let Some(address) = self.locate(status.uids[0], &memory, code) else {
                return Ok(false);
            };
            let mut head = [0; HEAD_BYTES];
            vmcopy::read(&memory, address, &mut head)?;
            let Some(steps) = mark::steps(&head) else {
                return Ok(false);
            };
            let is_switched_off = |all: Vec<u8>| all.split(|byte| *byte == 0).any(|it| it == SWITCHED_OFF.as_bytes());
            // A filter of its own may kill it for the flag.
            if !steps.is_empty() && (status.seccomp_filters != Some(1) || is_switched_off(dir.bytes("environ")?)) {
                return Ok(false);
            }
            let write = |&(offset, byte): &(usize, u8)| vmcopy::write(&memory, address + offset as u64, &[byte]);
            vmcopy::overriding(host, || steps.iter().try_for_each(write))?;
            io::Result::Ok(true)
        };
        let all = || mappings.iter().filter(|it| it.execute && !it.shared && it.has_file());
        let named = |names| all().find(|it| has_name(it, names));
        named(DYNAMIC_LINKERS).map(mark).transpose()?;
        // A program without a C library may be linked statically.
        named(C_LIBRARIES).or_else(|| all().next()).map_or(Ok(false), mark)
    }

    fn locate(&self, user: u32, memory: &File, code: &Mapping) -> Option<u64> {
        let key = (user, code.device, code.inode, code.length());
        let known = lock(&self.0).get(&key).copied();
        let found = known.or_else(|| content(memory, code, MAX_CODE_BYTES).map(|it| mark::find(&it)))?;
        let mut known = lock(&self.0);
        if known.len() >= MAX_KNOWN {
            known.clear();
        }
        known.insert(key, found);
        Some(code.start + found? as u64)
    }
}

fn has_name(mapping: &Mapping, beginnings: &[&str]) -> bool {
    let file = mapping.name.rsplit(|byte| *byte == b'/').next().unwrap_or_default();
    beginnings.iter().any(|it| file.starts_with(it.as_bytes()))
}
