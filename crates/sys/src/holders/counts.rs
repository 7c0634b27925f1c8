//! The kernel's counts of a file's holders. They are no stable interface, so they are tried before their first use.
//!
//! Each function returns `None` if they cannot be read.

use super::{Access, Descriptor, LockedMapping};
use crate::bpf::fields::{self, Field, Mapped};
use crate::foothold::take_descriptor;
use crate::inspect::same_description;
use rustix::fs::{FileType, FlockOperation, MemfdFlags, Mode, OFlags, fcntl_getfl, flock, memfd_create, open};
use std::collections::{BTreeMap, BTreeSet, btree_map::Entry};
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::sync::LazyLock;

static COUNTS: LazyLock<io::Result<()>> = LazyLock::new(|| thrice(try_counts));
static LOCKS: LazyLock<io::Result<()>> = LazyLock::new(|| thrice(try_locks));
static MAPPERS: LazyLock<io::Result<()>> = LazyLock::new(|| thrice(try_mappers));

/// How often the mappings of a file are listed until two lists in a row are equal.
const MAX_LISTINGS: usize = 16;

/// What holds a file beside some known descriptors.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Others {
    /// Other open file descriptions. One of a pipe counts for each of its directions.
    pub descriptions: u32,
    /// Further references to the known descriptions: descriptors, mappings, and system calls under way.
    pub references: u32,
}

impl Others {
    /// Nothing else holds the file.
    pub const NONE: Others = Others {
        descriptions: 0,
        references: 0,
    };
}

/// Loads and tries the programs, which the first count would do otherwise. The error says what does not work.
pub fn prepare() -> Result<(), &'static io::Error> {
    COUNTS.as_ref().and(LOCKS.as_ref()).copied()
}

/// How many references a description has, this descriptor among them.
pub fn references(description: BorrowedFd<'_>) -> Option<u32> {
    read(description, Field::References)
}

/// A number that tells a description from the others of its file, while it is open.
pub fn description_tag(description: BorrowedFd<'_>) -> Option<u32> {
    read(description, Field::Description)
}

/// How many descriptions of a pipe or a regular file may have this access. Any other file gives 0.
pub fn descriptions(file: BorrowedFd<'_>, access: Access) -> Option<u32> {
    let counters = counters(Descriptor::own(file)?.kind, access).iter();
    // The count of writers is negative while the file is executed.
    counters.map(|it| Some((read(file, *it)? as i32).max(0) as u32)).sum()
}

/// Counts what holds a file beside `file` and the `known` descriptors. Those may have been closed or replaced meanwhile.
pub fn count(file: BorrowedFd<'_>, access: Access, known: &[Descriptor]) -> Option<Others> {
    let (inode, own) = (read(file, Field::Inode)?, Descriptor::own(file)?);
    // The copy keeps its description in the counts, whatever the process does.
    let mut groups: BTreeMap<u32, (OwnedFd, BTreeSet<(i32, i32)>)> = BTreeMap::new();
    for descriptor in known.iter().chain([&own]) {
        let is_closed = |error: &io::Error| matches!(error.raw_os_error(), Some(libc::EBADF | libc::ESRCH));
        let copy = match take_descriptor(descriptor.process, descriptor.number) {
            Err(error) if is_closed(&error) && descriptor.thread == descriptor.process => continue,
            taken => taken.ok()?,
        };
        if read(copy.as_fd(), Field::Inode)? == inode {
            let group = match groups.entry(description_tag(copy.as_fd())?) {
                Entry::Occupied(entry) => entry.into_mut(),
                Entry::Vacant(entry) => entry.insert((copy, BTreeSet::new())),
            };
            group.1.insert((descriptor.process, descriptor.number));
        }
    }
    // All eventfds and their kin have one inode.
    let (counters, tag) = (counters(own.kind, access), description_tag(file)?);
    groups.retain(|other, _| !counters.is_empty() || *other == tag);
    let (mut explained, mut further) = (0, 0);
    for (copy, members) in groups.values() {
        let (flags, number) = (fcntl_getfl(copy).ok()?, copy.as_raw_fd());
        let weight = counters.iter().filter(|it| is_counted(**it, flags)).count() as u32;
        if weight > 0 || counters.is_empty() {
            let all = references(copy.as_fd())?;
            let stays = |it: &&(i32, i32)| {
                **it != (own.process, number) && same_description((own.process, it.0), (number, it.1)) == Ok(true)
            };
            further += all.checked_sub(1 + members.iter().filter(stays).count() as u32)?;
        }
        explained += weight;
    }
    // This comes last, because a holder may open the file again before it closes a known description.
    Some(Others {
        descriptions: descriptions(file, access)?.checked_sub(explained)?,
        references: further,
    })
}

/// The mappings of a process whose descriptions have locks of their own, or may have.
pub fn locked_mappings(process: i32) -> Option<Vec<LockedMapping>> {
    prepare().ok()?;
    fields::locked_mappings(process).ok()
}

/// The first address of each mapping of a file in a process, with its [description](description_tag).
pub fn mapped_descriptions(process: i32) -> Option<Vec<(u64, u32)>> {
    prepare().ok()?;
    fields::mapped_files(process).ok()
}

/// Whether any process maps a file. A mapping on overlayfs, or with FUSE passthrough, counts only at the file below.
pub fn is_mapped(file: BorrowedFd<'_>) -> Option<bool> {
    match i64::from(read(file, Field::Magic)?) {
        libc::OVERLAYFS_SUPER_MAGIC | libc::FUSE_SUPER_MAGIC => None,
        _ => Some(read(file, Field::IsMapped)? != 0),
    }
}

/// The processes that map a file, by their PIDs on this machine. This asks the file, so it waits for no process.
/// Of several processes with one address space, only one is named.
pub fn mappers(file: BorrowedFd<'_>) -> Option<BTreeSet<i32>> {
    is_mapped(file)?;
    MAPPERS.as_ref().ok()?;
    let mut last = None;
    for _ in 0..MAX_LISTINGS {
        let listed = fields::mappers(file).ok();
        if listed.is_some() && listed == last {
            return listed.map(BTreeSet::from_iter);
        }
        last = listed;
    }
    None
}

fn read(file: BorrowedFd<'_>, field: Field) -> Option<u32> {
    COUNTS.as_ref().ok()?;
    fields::read(file, field).ok()
}

fn counters(kind: FileType, access: Access) -> &'static [Field] {
    match (kind, access) {
        (FileType::Fifo, Access::Any) => &[Field::FifoReaders, Field::FifoWriters],
        (FileType::Fifo, Access::Read) => &[Field::FifoReaders],
        (FileType::Fifo, Access::Write | Access::ReadWrite) => &[Field::FifoWriters],
        (FileType::RegularFile, Access::Any | Access::Read) => &[Field::Readers, Field::Writers],
        (FileType::RegularFile, Access::Write | Access::ReadWrite) => &[Field::Writers],
        _ => &[],
    }
}

fn is_counted(counter: Field, flags: OFlags) -> bool {
    match flags & (OFlags::ACCMODE | OFlags::PATH) {
        OFlags::RDONLY => matches!(counter, Field::Readers | Field::FifoReaders),
        OFlags::WRONLY => matches!(counter, Field::Writers | Field::FifoWriters),
        OFlags::RDWR => counter != Field::Readers,
        _ => false,
    }
}

/// A fork of another thread spoils a trial, and so does a reader of our directory in /proc.
fn thrice(trial: fn() -> io::Result<()>) -> io::Result<()> {
    trial().or_else(|_| trial()).or_else(|_| trial())
}

/// Makes a holder of each kind, and checks that it is counted.
fn try_counts() -> io::Result<()> {
    let expect = |file: &OwnedFd, field: Field, right: u32| match fields::read(file.as_fd(), field)? {
        found if found == right => Ok(()),
        found => Err(io::Error::other(format!("{field:?} is {found} instead of {right}"))),
    };
    let reopen = |file: &OwnedFd, how: OFlags| {
        open(
            format!("/proc/thread-self/fd/{}", file.as_raw_fd()),
            how | OFlags::CLOEXEC,
            Mode::empty(),
        )
    };
    let (reader, _writer) = rustix::pipe::pipe_with(rustix::pipe::PipeFlags::CLOEXEC)?;
    let _more = (reader.try_clone()?, reopen(&reader, OFlags::RDONLY)?);
    expect(&reader, Field::References, 2)?;
    expect(&reader, Field::FifoReaders, 2)?;
    expect(&reader, Field::FifoWriters, 1)?;

    let file = reopen(&memfd_create("dunlin: trial", MemfdFlags::CLOEXEC)?, OFlags::RDONLY)?;
    let _writers = (reopen(&file, OFlags::WRONLY)?, reopen(&file, OFlags::RDWR)?);
    expect(&file, Field::Readers, 1)?;
    expect(&file, Field::Writers, 2)?;
    expect(&file, Field::Magic, libc::TMPFS_MAGIC as u32)?;
    expect(&file, Field::IsMapped, 0)?;
    let _mapped = Mapped::new(file.as_fd(), crate::PAGE_BYTES)?;
    expect(&file, Field::IsMapped, 1)
}

fn try_locks() -> io::Result<()> {
    let file = memfd_create("dunlin: trial", MemfdFlags::CLOEXEC)?;
    let mapped = Mapped::new(file.as_fd(), crate::PAGE_BYTES)?;
    flock(&file, FlockOperation::NonBlockingLockShared)?;
    let right = LockedMapping {
        start: mapped.start(),
        description: fields::read(file.as_fd(), Field::Description)?,
        is_certain: true,
    };
    match fields::locked_mappings(std::process::id() as i32)?.contains(&right) {
        true => Ok(()),
        false => Err(io::Error::other("the lock of a mapping is not found")),
    }
}

fn try_mappers() -> io::Result<()> {
    const MAPPINGS: usize = 5;
    let file = memfd_create("dunlin: trial", MemfdFlags::CLOEXEC)?;
    let map = |_| Mapped::new(file.as_fd(), crate::PAGE_BYTES);
    let _mapped = (0..MAPPINGS).map(map).collect::<io::Result<Vec<_>>>()?;
    match fields::mappers(file.as_fd())? == [std::process::id() as i32; MAPPINGS] {
        true => Ok(()),
        false => Err(io::Error::other("the mappings of a file are not found")),
    }
}
