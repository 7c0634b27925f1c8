//! Puts the [mark] into the C library of a running program, so that its private mappings of files are notified.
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

/// A user, and the device, inode and length of mapped code. A user can change his copy of it, so none counts for others.
type Code = (u32, (u32, u32), u64, u64);

/// Remembers where code has mmap(2).
#[derive(Default)]
pub struct Marker(Mutex<BTreeMap<Code, Option<usize>>>);

impl Marker {
    /// Returns whether the process of a task has the mark now.
    pub fn mark(&self, host: i32) -> io::Result<bool> {
        let (dir, memory) = (ProcDir::process(host), vmcopy::open_mem_writable(host)?);
        let (status, mut head) = (dir.status()?, [0; HEAD_BYTES]);
        let Some(address) = self.locate(status.uids[0], &memory, &maps::parse(&dir.bytes("maps")?)?) else {
            return Ok(false);
        };
        vmcopy::read(&memory, address, &mut head)?;
        let Some(steps) = mark::steps(&head) else {
            return Ok(false);
        };
        let is_switched_off = |all: Vec<u8>| all.split(|byte| *byte == 0).any(|it| it == SWITCHED_OFF.as_bytes());
        // A filter of its own may kill it for the flag.
        if !steps.is_empty() && (status.seccomp_filters != Some(1) || is_switched_off(dir.bytes("environ")?)) {
            return Ok(false);
        }
        for (offset, byte) in steps {
            vmcopy::write(&memory, address + offset as u64, &[byte])?;
        }
        Ok(true)
    }

    /// A program without a C library may be linked statically.
    fn locate(&self, user: u32, memory: &File, mappings: &[Mapping]) -> Option<u64> {
        let all = || mappings.iter().filter(|it| it.execute && !it.shared && it.has_file());
        let code = all().find(|it| is_c_library(it)).or_else(|| all().next())?;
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

fn is_c_library(mapping: &Mapping) -> bool {
    let file = mapping.name.rsplit(|byte| *byte == b'/').next().unwrap_or_default();
    file.starts_with(b"libc.so") || file.starts_with(b"libc-2.") || file.starts_with(b"ld-musl-")
}
