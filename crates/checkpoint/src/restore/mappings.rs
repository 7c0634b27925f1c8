//! Builds the address space of a blank.
//!
//! [`clear()`] removes the old mappings, [`map`] makes the new ones, and [`demand()`] registers them for missing pages.
//! [`correct_all`] brings them to the state in the freeze, and the functions of [`properties`] set what the mappings
//! themselves do not say.

mod clear;
mod correct;
mod demand;
mod descriptions;
mod forked;
mod locks;
mod origin;
mod properties;
mod segments;

pub use clear::clear;
pub use correct::{Remade, correct_all, drop_pages};
pub use demand::{demand, demanded, registered, userfaultfds};
pub use descriptions::rejoin;
pub use forked::{Forked, inherit};
pub use locks::relock;
pub use origin::map_origin;
pub use properties::{describe, guard, lock_later_ones, seal};

use dunlin_process::descriptors::Kit;
use dunlin_process::error::{During, RestoreError};
use dunlin_process::files::{FileError, FileId, FileRef, Use};
use dunlin_process::memory::aio;
use dunlin_process::space::{Mapping, MappingKind, Space};
use dunlin_process::tracee::install::Wanted;
use dunlin_proto::ids::{Pid, SegmentId};
use dunlin_sys::foothold::Foothold;
use dunlin_sys::nr;
use dunlin_sys::procfs::{ProcDir, maps};
use dunlin_sys::ptrace::Stopped;
use dunlin_sys::rights::Rights;
use dunlin_sys::script::Script;
use rustix::fs::OFlags;
use std::collections::btree_map::Entry;
use std::os::fd::OwnedFd;

const MAP_SHARED: u64 = 1;
const MAP_PRIVATE: u64 = 2;
const MAP_DROPPABLE: u64 = 8;
const MAP_ANONYMOUS: u64 = 0x20;
const MAP_GROWSDOWN: u64 = 0x100;
const MAP_NORESERVE: u64 = 0x4000;
const MAP_HUGETLB: u64 = 0x4_0000;
const MAP_HUGE_SHIFT: u32 = 26;
const MAP_HUGE_MASK: u32 = 0x3f;
const MAP_FIXED_NOREPLACE: u64 = 0x10_0000;
/// MADV_DONTNEED_LOCKED, which also works on locked memory.
const MADV_DONTNEED: u64 = 24;
const MLOCK_ONFAULT: u64 = 1;
/// The restore uses descriptors above the standard ones.
const FIRST_FD: i32 = 3;

/// Makes the given mappings of a space in a blank. Nothing may be mapped there. The files are opened with `rights`.
#[allow(clippy::too_many_arguments)] // the blank is not one yet
pub fn map(
    pid: Pid,
    host: i32,
    thread: &Stopped,
    foothold: &Foothold,
    space: &Space,
    mappings: &[Mapping],
    rights: &Rights,
    kit: &mut Kit<'_>,
) -> Result<(), RestoreError> {
    let first = free_numbers(host).during(pid, "reading descriptors")?;
    let mut wanted = Vec::new();
    let mut want = |fd: OwnedFd| {
        let number = first + wanted.len() as i32;
        wanted.push(Wanted {
            fd: fd.into(),
            number,
            close_on_exec: true,
        });
        number
    };
    let mut numbers = std::collections::BTreeMap::new();
    let mut obstacles = Vec::new();
    for m in mappings {
        let (file, flags, how) = match m.kind {
            MappingKind::SharedMemory { memory, length, .. }
            | MappingKind::LargeSharedMemory { memory, length, .. } => {
                if let Entry::Vacant(place) = numbers.entry(Behind::Memory(memory)) {
                    let fd = shared_memory(kit, memory, length).during(pid, "making shared memory")?;
                    place.insert(want(fd));
                }
                continue;
            }
            MappingKind::Segment { segment, .. } => {
                if let Entry::Vacant(place) = numbers.entry(Behind::Segment(segment)) {
                    let memory = kit.common.memories.get(&segment).ok_or(RestoreError::Unsound {
                        pid,
                        why: "memory of a segment that is not here",
                    })?;
                    place.insert(want(memory.try_clone().during(pid, "opening a segment")?.into()));
                }
                continue;
            }
            MappingKind::CarriedFile { file, writable, .. } => {
                if let Entry::Vacant(place) = numbers.entry(Behind::Carried(file, writable)) {
                    let fd = kit.common.nameless.open(file, writable);
                    let fd = fd.during(pid, "opening a file that travels")?;
                    place.insert(want(fd));
                }
                continue;
            }
            MappingKind::PrivateFile { file, .. } => (file, OFlags::RDONLY, Use::Content),
            MappingKind::SharedFile {
                file, writable: false, ..
            } => (file, OFlags::RDONLY, Use::Content),
            MappingKind::SharedFile {
                file, writable: true, ..
            } => (file, OFlags::RDWR, Use::Identity),
            MappingKind::Anonymous
            | MappingKind::Droppable
            | MappingKind::HugePages { .. }
            | MappingKind::SystemV(_)
            | MappingKind::AioRing
            | MappingKind::Kernel(_) => continue,
        };
        let key = Behind::File(file, flags.bits());
        if numbers.contains_key(&key) {
            continue;
        }
        if let Some(id) = space.files[file as usize].carried {
            let fd = kit.common.nameless.open(id, false);
            numbers.insert(key, want(fd.during(pid, "opening a file that travels")?));
            continue;
        }
        // An equal file of this node would not show what is written later.
        let shares = |m: &Mapping| matches!(m.kind, MappingKind::SharedFile { file: other, .. } if other == file);
        let is_served = space.files[file as usize].served.is_some();
        let how = if is_served && space.mappings.iter().any(shares) {
            Use::Identity
        } else {
            how
        };
        // A mapping of a cached handle takes no permit. LMDB maps its data for reading, beside its lock table.
        let writes = |m: &Mapping| matches!(m.kind, MappingKind::SharedFile { writable: true, .. });
        let is_uncached =
            is_served && how == Use::Identity && kit.files.view().is_some() && space.mappings.iter().any(writes);
        let flags = if is_uncached { flags | OFlags::DIRECT } else { flags };
        let opened = match how {
            Use::Content => open_once(&space.files[file as usize], rights, kit),
            Use::Identity | Use::Name => kit.files.open(&space.files[file as usize], flags, how, rights),
        };
        match opened {
            Ok(fd) => drop(numbers.insert(key, want(fd))),
            Err(error) => {
                obstacles.push(dunlin_process::descriptors::file::missing(
                    pid,
                    &space.files[file as usize],
                    &error,
                ));
                numbers.insert(key, -1);
            }
        }
    }
    if !obstacles.is_empty() {
        return Err(RestoreError::Obstacles(obstacles));
    }
    kit.install_by(pid, thread, foothold.syscall_at, wanted)?;
    segments::make(pid, host, mappings, kit)?;
    aio::rings(mappings).try_for_each(|ring| aio::make(pid, host, thread, foothold, ring))?;
    let mut script = Script::new(&foothold.arena);
    for m in mappings {
        if !script.has_room() {
            script.run(thread).during(pid, "mapping")?;
            script = Script::new(&foothold.arena);
        }
        add_mapping(&mut script, m, |behind| numbers[&behind]);
    }
    script.attempt("close_range", nr::CLOSE_RANGE, &[first as u64, u64::from(u32::MAX), 0]);
    script.run(thread).during(pid, "mapping")?;
    segments::open(host, mappings, kit).during(pid, "opening System V shared memory")
}

/// Opens a file for reading. Processes with the same rights share its description, as the mappings of a fork do.
pub(super) fn open_once(file: &FileRef, rights: &Rights, kit: &mut Kit<'_>) -> Result<OwnedFd, FileError> {
    const MAX_KEPT: usize = 256;
    if let Some((_, fd)) = kit.common.mapped.get(file).filter(|(opener, _)| opener == rights) {
        return fd.try_clone().map_err(FileError::Open);
    }
    let fd = kit.files.open(file, OFlags::RDONLY, Use::Content, rights)?;
    if kit.common.mapped.len() < MAX_KEPT
        && let Ok(copy) = fd.try_clone()
    {
        kit.common.mapped.insert(file.clone(), (rights.clone(), copy));
    }
    Ok(fd)
}

/// What a mapping shows. Each needs one descriptor.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Behind {
    /// The index of a listed file, and the flags with which it is opened.
    File(u32, u32),
    /// A file that has travelled, and whether it is opened for writing.
    Carried(FileId, bool),
    Memory(u64),
    Segment(SegmentId),
}

/// A descriptor of anonymous shared memory. The memory is made with the first process that has it.
fn shared_memory(kit: &mut Kit<'_>, memory: u64, length: u64) -> std::io::Result<OwnedFd> {
    let made = match kit.common.shared.entry(memory) {
        Entry::Occupied(made) => made.into_mut(),
        Entry::Vacant(place) => place.insert(dunlin_sys::shared::make(length)?),
    };
    Ok(made.try_clone()?.into())
}

/// The first number above all open descriptors.
fn free_numbers(host: i32) -> std::io::Result<i32> {
    Ok(ProcDir::process(host)
        .numbers("fd")?
        .last()
        .map_or(FIRST_FD, |n| (n + 1).max(FIRST_FD)))
}

fn add_mapping(script: &mut Script<'_>, m: &Mapping, number_of: impl Fn(Behind) -> i32) {
    let has = |flag: &[u8; 2]| m.flags.contains(flag);
    let mut flags = MAP_FIXED_NOREPLACE;
    if has(b"gd") {
        flags |= MAP_GROWSDOWN;
    }
    if has(b"nr") {
        flags |= MAP_NORESERVE;
    }
    let (kind, fd, offset) = match m.kind {
        MappingKind::Kernel(_) => return,
        MappingKind::AioRing => return add_advice(script, m),
        MappingKind::SystemV(segment) => return segments::attach(script, m, &segment),
        MappingKind::Anonymous => (MAP_PRIVATE | MAP_ANONYMOUS, -1, 0),
        MappingKind::Droppable if dunlin_process::machine::vdso::has_droppable() => {
            (MAP_DROPPABLE | MAP_ANONYMOUS, -1, 0)
        }
        // A kernel need never drop such pages. The flags `wf` and `dd` give them their other properties.
        MappingKind::Droppable => (MAP_PRIVATE | MAP_ANONYMOUS, -1, 0),
        MappingKind::HugePages { log2 } => {
            let size = u64::from(log2 & MAP_HUGE_MASK) << MAP_HUGE_SHIFT;
            (MAP_PRIVATE | MAP_ANONYMOUS | MAP_HUGETLB | size, -1, 0)
        }
        MappingKind::PrivateFile { file, offset } => {
            let behind = Behind::File(file, OFlags::RDONLY.bits());
            (MAP_PRIVATE, number_of(behind), offset)
        }
        MappingKind::SharedMemory { memory, offset, .. } | MappingKind::LargeSharedMemory { memory, offset, .. } => {
            (MAP_SHARED, number_of(Behind::Memory(memory)), offset)
        }
        MappingKind::Segment { segment, offset, .. } => (MAP_SHARED, number_of(Behind::Segment(segment)), offset),
        MappingKind::CarriedFile { file, offset, writable } => {
            (MAP_SHARED, number_of(Behind::Carried(file, writable)), offset)
        }
        MappingKind::SharedFile { file, offset, writable } => {
            let flags = if writable { OFlags::RDWR } else { OFlags::RDONLY };
            (MAP_SHARED, number_of(Behind::File(file, flags.bits())), offset)
        }
    };
    let length = m.end - m.start;
    script.call(
        "mmap",
        nr::MMAP,
        &[
            m.start,
            length,
            u64::from(m.protection),
            flags | kind,
            fd as u64,
            offset,
        ],
    );
    add_advice(script, m);
}

/// Adds the calls that set the flags, the memory policy and the name of a mapping.
fn add_advice(script: &mut Script<'_>, m: &Mapping) {
    let has = |flag: &[u8; 2]| m.flags.contains(flag);
    let length = m.end - m.start;
    for (flag, advice) in [
        (b"sr", 2),
        (b"rr", 1),
        (b"dc", 10),
        (b"hg", 14),
        (b"nh", 15),
        (b"mg", 12),
        (b"dd", 16),
        (b"wf", 18),
    ] {
        if has(flag) {
            script.attempt("madvise", nr::MADVISE, &[m.start, length, advice]);
        }
    }
    if has(b"lo") {
        // Lock pages only when they are touched. Otherwise, the call would wait for pages that nobody delivers yet.
        script.attempt("mlock2", nr::MLOCK2, &[m.start, length, MLOCK_ONFAULT]);
    }
    if let Some((mode, nodes)) = policy(m) {
        let nodes = script.bytes(&nodes.to_le_bytes());
        script.call("mbind", nr::MBIND, &[m.start, length, mode, nodes.address, 65, 0]);
    }
    if let Some(name) = &m.name {
        let name = script.text(name);
        script.attempt("prctl", nr::PRCTL, &[0x5356_4d41, 0, m.start, length, name.address]);
    }
}

/// The NUMA memory policy of a mapping, and its nodes as a bit mask. See [`maps::POLICY`].
fn policy(m: &Mapping) -> Option<(u64, u64)> {
    let mode = m.flags.iter().find(|flag| flag[0] == maps::POLICY)?[1];
    let nodes = m.flags.iter().filter(|flag| flag[0] == maps::POLICY_NODE);
    Some((
        u64::from(mode),
        nodes.fold(0, |nodes, flag| nodes | 1 << (flag[1] & 63)),
    ))
}
