//! Puts the [stat shim](stat_shim) into a stopped process, and adds files to its table.
//!
//! The shim is private memory of the process, so it moves along and needs no daemon. The program works after each single
//! write, and the next move completes what a killed daemon has begun.

use super::shim::{MADV_POPULATE_READ, MAP_FLAGS, PROT_READ_EXEC, content, free_pages, search_c_library};
use crate::error::CaptureError;
use dunlin_sys::foothold::Foothold;
use dunlin_sys::procfs::maps::Mapping;
use dunlin_sys::ptrace::Stopped;
use dunlin_sys::script::Script;
use dunlin_sys::stat_shim::{self, MAX_ROWS, PATH_BYTES, ROW_BYTES, SIGNATURE, STEADY_INODE, Site, TABLE_BYTES};
use dunlin_sys::{PAGE, nr, vmcopy};
use std::fs::File;

/// A file with the numbers that stat(2) is to show.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Row {
    /// From the root directory of the process. It is shorter than [`PATH_BYTES`].
    pub path: Vec<u8>,
    pub device: u64,
    pub inode: u64,
}

/// The calls of a process. `None` if its C library is unknown.
pub fn sites(memory: &File, mappings: &[Mapping]) -> Option<Vec<Site>> {
    search_c_library(memory, mappings, stat_shim::find)
}

/// Whether the file of this mapping has the ELF note of Go's linker. Go makes its calls without the C library.
pub fn is_go(memory: &File, head: &Mapping) -> bool {
    const NOTE: &[u8] = b"\x04\0\0\0Go\0\0";
    content(memory, head, PAGE).is_some_and(|bytes| bytes.windows(NOTE.len()).any(|it| it == NOTE))
}

/// A process whose threads are all stopped.
pub struct Target<'a> {
    thread: &'a Stopped,
    foothold: &'a Foothold,
    memory: File,
}

impl<'a> Target<'a> {
    pub fn new(thread: &'a Stopped, foothold: &'a Foothold) -> Result<Target<'a>, CaptureError> {
        let memory = vmcopy::open_mem_writable(thread.tid())?;
        Ok(Target {
            thread,
            foothold,
            memory,
        })
    }

    /// Leads all sites to a shim. Returns the address of its table.
    pub fn install(&self, sites: &[Site], mappings: &[Mapping]) -> Result<u64, CaptureError> {
        let shim = sites.iter().find_map(|site| site.shim);
        let shim = shim.map_or_else(|| self.map(sites, mappings), Ok)?;
        let head = self.read(shim, 16)?;
        let table = head
            .strip_prefix(&SIGNATURE)
            .map(word)
            .filter(|it| it.checked_add(TABLE_BYTES).is_some());
        let table = table.ok_or_else(|| failed("another tool has redirected its calls of stat(2)"))?;
        for (index, site) in sites.iter().enumerate().filter(|(_, site)| site.shim.is_none()) {
            vmcopy::write(&self.memory, site.address, &stat_shim::detour(shim, index, site))?;
        }
        Ok(table)
    }

    /// Adds the files that a table lacks. A full table gives up the rows of paths that the process has closed.
    pub fn add(&self, table: u64, files: &[Row], is_open: impl Fn(&[u8]) -> bool) -> Result<(), CaptureError> {
        let path_at = |index: usize| table + PAGE + index as u64 * PATH_BYTES;
        let (numbers, mut rows) = (self.read(table, MAX_ROWS as u64 * ROW_BYTES)?, Vec::new());
        let inodes = numbers.chunks(ROW_BYTES as usize).map(|row| word(&row[8..]));
        for inode in inodes.take_while(|inode| *inode != 0) {
            let path = self.read(path_at(rows.len()), PATH_BYTES)?.into_iter();
            rows.push((Vec::from_iter(path.take_while(|byte| *byte != 0)), inode));
        }
        for file in files {
            let index = match rows.iter().position(|(path, _)| *path == file.path) {
                Some(index) if (rows[index].1 ^ file.inode) & STEADY_INODE == 0 => continue,
                Some(index) => index,
                None if rows.len() < MAX_ROWS => {
                    rows.push(Default::default());
                    rows.len() - 1
                }
                None => {
                    let unused = rows.iter().position(|(path, _)| !is_open(path));
                    unused.ok_or_else(|| failed("it has too many of them open"))?
                }
            };
            self.read(path_at(index), PATH_BYTES)?;
            vmcopy::write(&self.memory, path_at(index), &[&file.path[..], &[0]].concat())?;
            let numbers = [file.device, file.inode].map(u64::to_le_bytes);
            vmcopy::write(&self.memory, table + index as u64 * ROW_BYTES, numbers.as_flattened())?;
            rows[index] = (file.path.clone(), file.inode);
        }
        Ok(())
    }

    /// Maps a shim and an empty table. Returns the address of the shim.
    fn map(&self, sites: &[Site], mappings: &[Mapping]) -> Result<u64, CaptureError> {
        const PROT_READ: u64 = 1;
        const MAP_PRIVATE_ANONYMOUS: u64 = 0x22;
        let free = sites
            .first()
            .and_then(|site| free_pages(mappings, site.address).first().copied());
        let shim = free.ok_or_else(|| failed("no page of code can be mapped near its C library"))?;
        let mut script = Script::new(&self.foothold.arena);
        script.call("mmap", nr::MMAP, &[shim, PAGE, PROT_READ_EXEC, MAP_FLAGS, u64::MAX, 0]);
        let table = script.call(
            "mmap",
            nr::MMAP,
            &[0, TABLE_BYTES, PROT_READ, MAP_PRIVATE_ANONYMOUS, u64::MAX, 0],
        );
        let table = script.run(self.thread)?.of(table) as u64;
        vmcopy::write(&self.memory, shim, &stat_shim::page(shim, table, sites))?;
        Ok(shim)
    }

    /// Reads within one page. After a move, that may still be on another node, and only the process can fetch it.
    fn read(&self, address: u64, length: u64) -> Result<Vec<u8>, CaptureError> {
        let mut bytes = vec![0; length as usize];
        if vmcopy::read(&self.memory, address, &mut bytes).is_err() {
            let mut script = Script::new(&self.foothold.arena);
            script.call(
                "madvise",
                nr::MADVISE,
                &[address - address % PAGE, PAGE, MADV_POPULATE_READ],
            );
            script.run(self.thread)?;
            vmcopy::read(&self.memory, address, &mut bytes)?;
        }
        Ok(bytes)
    }
}

fn word(bytes: &[u8]) -> u64 {
    bytes.first_chunk().copied().map_or(0, u64::from_le_bytes)
}

fn failed(why: &'static str) -> CaptureError {
    CaptureError::Kernel {
        what: "keeping the device numbers of its databases",
        source: why.into(),
    }
}
