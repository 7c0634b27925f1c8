//! Lists a descriptor table in one pass of the kernel. /proc needs four system calls for each descriptor.

use super::counts::prepare;
use crate::bpf::fields;
use rustix::fs::{FileType, OFlags, makedev};

/// One descriptor. Its tags are unique only while it is open.
#[derive(Clone, Copy)]
pub struct TableEntry {
    /// Its number in the table.
    pub number: i32,
    /// A tag of its open file description.
    pub description: u64,
    /// A tag of its mount and its directory entry.
    pub name: [u64; 2],
    /// The offset, as in fdinfo.
    pub position: u64,
    /// The flags with O_CLOEXEC, as in fdinfo.
    pub flags: u32,
    /// The type of its file.
    pub kind: FileType,
    /// How many descriptors, mappings and system calls under way refer to the description.
    pub references: u32,
    /// `false` if its file has never had a lock or a lease in this kernel.
    pub may_have_locks: bool,
    /// Of a regular file or a directory of FUSE whose inode number is its node.
    pub fuse: Option<FuseHandle>,
}

impl TableEntry {
    /// The [short tag](super::description_tag) of its description, as `tag` in fields.bpf.c makes it.
    pub fn description_tag(&self) -> u32 {
        (self.description >> 7) as u32
    }
}

/// An open file, as its FUSE server knows it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct FuseHandle {
    /// The device number of the file system.
    pub device: u64,
    /// The server's number of the file.
    pub node: u64,
    /// The server's number of the description.
    pub handle: u64,
}

/// The descriptors of a process, ordered by number. `None` if this kernel does not show them.
pub fn table(process: i32) -> Option<Vec<TableEntry>> {
    prepare().ok()?;
    let bytes = fields::table_entries(process).ok()?;
    let rows = bytes.as_chunks::<8>().0.as_chunks::<13>().0.iter();
    // The kernel also lists nothing for a process that has ended.
    (!bytes.is_empty()).then(|| rows.map(|row| parse(row.map(u64::from_ne_bytes))).collect())
}

fn parse(row: [u64; 13]) -> TableEntry {
    const MINOR_BITS: u32 = 20;
    let [
        number,
        description,
        mount,
        name,
        position,
        flags,
        close_on_exec,
        mode,
        locks,
        handle,
        node,
        device,
        references,
    ] = row;
    let kind = FileType::from_raw_mode(mode as u32);
    TableEntry {
        number: number as i32,
        description,
        name: [mount, name],
        position,
        flags: flags as u32 | (close_on_exec as u32 * OFlags::CLOEXEC.bits()),
        kind,
        references: fields::references_in_table(references),
        may_have_locks: locks != 0,
        fuse: (device != 0 && (kind.is_file() || kind.is_dir())).then(|| FuseHandle {
            device: makedev(device as u32 >> MINOR_BITS, device as u32 % (1 << MINOR_BITS)),
            node,
            handle,
        }),
    }
}
