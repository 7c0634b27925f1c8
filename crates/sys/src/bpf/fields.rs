//! Reads fields of open files that no system call shows (bpf/fields.bpf.c).
//!
//! The answer is `None` on a kernel without BTF, with other types, or under `lockdown=confidentiality`. The programs believe
//! that a file is of their kind, so that is checked first.

use super::btf::{Index, Types};
use super::object::FIRST_MEMBER;
use super::{Instruction, Object, call, load_for, object};
use rustix::mm::{MapFlags, ProtFlags, mmap, munmap};
use rustix::net::{AddressFamily, sockopt};
use rustix::process::{Pid, PidfdFlags, pidfd_open};
use std::fs::File;
use std::io::{self, Read};
use std::ops::Range;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd};
use std::sync::{LazyLock, OnceLock};

static OBJECT: Object = object!("fields");
static READERS: LazyLock<io::Result<Readers>> = LazyLock::new(|| with_types(Readers::fit));

const TYPES: &str = "/sys/kernel/btf/vmlinux";
/// BPF_TRACE_ITER.
const ITERATOR: u32 = 28;
/// In the order of `enum member`. A second name is that of older kernels.
const MEMBERS: [&str; 49] = [
    "task_struct.files",
    "files_struct.fdt",
    "fdtable.fd",
    "file.private_data",
    "file.f_ref or file.f_count",
    "file.f_inode",
    "file.f_mapping",
    "inode.i_readcount",
    "inode.i_writecount",
    "inode.i_pipe",
    "inode.i_sb",
    "inode.i_flctx",
    "super_block.s_magic",
    "address_space.i_mmap",
    "pipe_inode_info.readers",
    "pipe_inode_info.writers",
    "vm_area_struct.vm_start",
    "vm_area_struct.vm_file",
    "vm_area_struct.vm_end",
    "vm_area_struct.vm_flags",
    "vm_area_struct.vm_policy",
    "file_lock_context.flc_flock",
    "file_lock_context.flc_posix",
    "file_lock.c.flc_list or file_lock.fl_list",
    "file_lock.c.flc_owner or file_lock.fl_owner",
    "fsnotify_group.inotify_data.idr.idr_next",
    "socket.sk",
    "inet_sock.mc_index",
    "fdtable.close_on_exec",
    "file.f_path",
    "file.f_pos",
    "file.f_flags",
    "inode.i_ino",
    "inode.i_mode",
    "super_block.s_dev",
    "address_space.i_pages.xa_head",
    "xa_node.shift",
    "xa_node.slots",
    "folio._refcount",
    "folio._mapcount",
    "folio._pincount",
    "address_space.i_mmap_rwsem.count",
    "vm_area_struct.shared.rb",
    "vm_area_struct.vm_mm",
    "mm_struct.owner",
    "task_struct.tgid",
    "inode.i_private",
    "pid.tasks",
    "task_struct.pid_links",
];

/// What [`read`] tells of a file, as `enum field`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Field {
    References,
    /// A tag of the open file description.
    Description,
    /// A tag of the kernel's inode.
    Inode,
    /// The descriptions of a regular file that can only read.
    Readers,
    Writers,
    FifoReaders,
    FifoWriters,
    IsMapped,
    /// The type of the file system. fstatfs(2) would ask its server.
    Magic,
}

/// A mapping whose open file description has a lock of flock(2) or F_OFD_SETLK.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LockedMapping {
    /// Its first address.
    pub start: u64,
    /// See [`description_tag`](crate::holders::description_tag).
    pub description: u32,
    /// `false` if the file has too many locks to tell.
    pub is_certain: bool,
}

/// A mapping as the kernel stores it.
#[derive(Debug, Clone, Copy)]
pub struct RawMapping {
    /// Its first address.
    pub start: u64,
    /// The address after the last.
    pub end: u64,
    /// The bits that `smaps` shows as VmFlags and ProtectionKey.
    pub flags: u64,
    /// Whether mbind(2) has given it a policy.
    pub has_policy: bool,
}

struct Readers {
    next_watch: io::Result<OwnedFd>,
    multicast_device: io::Result<OwnedFd>,
    file_field: io::Result<OwnedFd>,
    only_member: io::Result<OwnedFd>,
    mapper_at: io::Result<OwnedFd>,
    unpinned_pages: io::Result<OwnedFd>,
    raw_mappings: io::Result<OwnedFd>,
    locked_mappings: io::Result<OwnedFd>,
    mapped_files: io::Result<OwnedFd>,
    table_entries: io::Result<OwnedFd>,
    /// Since Linux 6.13, a file stores its references less one.
    unstored_references: u32,
}

/// The offsets of these members in the running kernel.
pub(crate) fn offsets_of(members: &[&str]) -> io::Result<Vec<u32>> {
    with_types(|types| {
        let offsets: Option<_> = members.iter().map(|member| types.offset(member)).collect();
        offsets.ok_or_else(|| io::Error::other(format!("{TYPES} lacks one of {members:?}")))
    })
}

/// The id of a function of the running kernel.
pub(crate) fn kernel_function(name: &str) -> io::Result<u32> {
    with_types(|types| {
        let id = types.function(name);
        id.ok_or_else(|| io::Error::other(format!("{TYPES} lacks {name}")))
    })
}

/// Calls `read` with the types of the running kernel.
fn with_types<T>(read: impl FnOnce(&Types<'_>) -> io::Result<T>) -> io::Result<T> {
    // The kernel's types never change, and their index takes longer to make than any search in it.
    static INDEX: OnceLock<Option<Index>> = OnceLock::new();

    with_bytes_of_types(|bytes| {
        let index = INDEX.get_or_init(|| Index::of(bytes));
        let types = index.as_ref().and_then(|index| Types::new(bytes, index));
        read(&types.ok_or_else(|| io::Error::other(format!("{TYPES} lacks a known format")))?)
    })
}

fn with_bytes_of_types<T>(read: impl FnOnce(&[u8]) -> io::Result<T>) -> io::Result<T> {
    let file = File::open(TYPES).map_err(|error| io::Error::other(format!("{TYPES}: {error}")))?;
    match Mapped::new(file.as_fd(), file.metadata()?.len() as usize) {
        // SAFETY: the mapping outlives the call, and the kernel's types never change.
        Ok(it) => read(unsafe { std::slice::from_raw_parts(it.0.cast(), it.1) }),
        // Linux before 6.16 cannot map them.
        Err(_) => read(&std::fs::read(TYPES)?),
    }
}

impl Readers {
    fn fit(types: &Types<'_>) -> io::Result<Readers> {
        const RAW_TRACEPOINT: u32 = 17;
        const TRACING: u32 = 26;
        let lacks = |what: &str| io::Error::other(format!("{TYPES} lacks {what}"));
        let offsets = MEMBERS.map(|names| names.split(" or ").find_map(|it| types.offset(it)).ok_or(names));
        let program = |name: &str, kind, hook| {
            let mut all = OBJECT.instructions(name);
            for Instruction { immediate, .. } in &mut all {
                if let Some(offset) = offsets.get(immediate.wrapping_sub(FIRST_MEMBER) as usize) {
                    *immediate = offset.map_err(lacks)? as i32;
                }
            }
            load_for(name, kind, hook, &all)
        };
        let iterator = |name, over| {
            let id = types.function(over).ok_or_else(|| lacks(over))?;
            program(name, TRACING, (ITERATOR, id))
        };
        Ok(Readers {
            next_watch: program("next_watch", RAW_TRACEPOINT, (0, 0)),
            multicast_device: program("multicast_device", RAW_TRACEPOINT, (0, 0)),
            file_field: program("file_field", RAW_TRACEPOINT, (0, 0)),
            only_member: program("only_member", RAW_TRACEPOINT, (0, 0)),
            mapper_at: program("mapper_at", RAW_TRACEPOINT, (0, 0)),
            unpinned_pages: program("unpinned_pages", RAW_TRACEPOINT, (0, 0)),
            raw_mappings: iterator("raw_mappings", "bpf_iter_task_vma"),
            locked_mappings: iterator("locked_mappings", "bpf_iter_task_vma"),
            mapped_files: iterator("mapped_files", "bpf_iter_task_vma"),
            table_entries: iterator("table_entries", "bpf_iter_task_file"),
            unstored_references: types.offset("file.f_ref").is_some().into(),
        })
    }
}

/// A private, read-only mapping of a file, with its length.
pub(crate) struct Mapped(*mut libc::c_void, usize);

impl Mapped {
    pub fn new(file: BorrowedFd<'_>, length: usize) -> io::Result<Mapped> {
        // SAFETY: the kernel chooses a free address.
        let start = unsafe {
            mmap(
                std::ptr::null_mut(),
                length,
                ProtFlags::READ,
                MapFlags::PRIVATE,
                file,
                0,
            )
        }?;
        Ok(Mapped(start, length))
    }

    pub fn start(&self) -> u64 {
        self.0 as u64
    }
}

impl Drop for Mapped {
    fn drop(&mut self) {
        // SAFETY: this value has made the mapping, and nothing refers to it any more.
        let _ = unsafe { munmap(self.0, self.1) };
    }
}

/// The number that an inotify instance has given out last, or 0. That watch may be removed.
pub fn last_watch_number(instance: BorrowedFd<'_>) -> Option<i32> {
    let link = std::fs::read_link(format!("/proc/thread-self/fd/{}", instance.as_raw_fd())).ok()?;
    if link.as_os_str() != "anon_inode:inotify" {
        return None;
    }
    let next = run(&READERS.as_ref().ok()?.next_watch, instance, [0; 3]).ok()?;
    next.saturating_sub(1).try_into().ok()
}

/// The index of the device in a socket's IP_MULTICAST_IF, or 0.
pub(crate) fn multicast_device(socket: BorrowedFd<'_>) -> Option<u32> {
    match sockopt::socket_domain(socket).ok()? {
        AddressFamily::INET | AddressFamily::INET6 => {
            run(&READERS.as_ref().ok()?.multicast_device, socket, [0; 3]).ok()
        }
        _ => None,
    }
}

pub(crate) fn read(file: BorrowedFd<'_>, field: Field) -> io::Result<u32> {
    let readers = loaded(&READERS)?;
    let unstored = if field == Field::References {
        readers.unstored_references
    } else {
        0
    };
    Ok(run(&readers.file_field, file, [field as u64, 0, 0])?.wrapping_add(unstored))
}

/// Whether a process is known to lead a session that has no other member. Only the leader's own PID counts as a yes, so a
/// kernel with other structures gives `false`.
pub fn is_alone_in_session(leader: i32) -> bool {
    let only_member = || {
        let process = pidfd_open(Pid::from_raw(leader)?, PidfdFlags::empty()).ok()?;
        run(&READERS.as_ref().ok()?.only_member, process.as_fd(), [0; 3]).ok()
    };
    only_member() == Some(leader as u32)
}

/// The process of each mapping of a file, in the order of the kernel's tree. It is read without its lock, so one may be missing.
/// Fails with `WouldBlock` if the tree is seen to change.
pub(crate) fn mappers(file: BorrowedFd<'_>) -> io::Result<Vec<i32>> {
    const MAX_MAPPINGS: usize = 1 << 16;
    const MAX_DEPTH: u32 = 48;
    const TREE_CHANGES: u32 = u32::MAX;
    let program = &loaded(&READERS)?.mapper_at;
    let mut processes = Vec::new();
    let mut places = vec![(0, 0u64)];
    while let Some((depth, turns)) = places.pop() {
        if depth == MAX_DEPTH || processes.len() == MAX_MAPPINGS {
            return Err(io::Error::other("the file has too many mappings"));
        }
        match run(program, file, [1 << depth | turns, 0, 0])? {
            0 => {}
            TREE_CHANGES => return Err(io::ErrorKind::WouldBlock.into()),
            found => {
                processes.push(found as i32 - 1);
                places.extend([(depth + 1, turns), (depth + 1, 1 << depth | turns)]);
            }
        }
    }
    Ok(processes)
}

/// How many of these pages of a file come before the first with `bias` references beside its mappings. At most 32.
pub(crate) fn unpinned_pages(file: BorrowedFd<'_>, pages: Range<u64>, bias: u32) -> io::Result<u64> {
    let arguments = [pages.start, pages.end - pages.start, bias.into()];
    run(&loaded(&READERS)?.unpinned_pages, file, arguments).map(u64::from)
}

/// The output of an iterator that visits one process. A row has so many words, and the first one ascends.
fn iterate(program: &io::Result<OwnedFd>, process: i32, words: usize) -> io::Result<Vec<u8>> {
    const LINK_CREATE: u32 = 28;
    const ITERATOR_CREATE: u32 = 33;
    const READ_BYTES: usize = 16 << 10;
    let (program, task) = (loaded(program)?, [process, 0, 0, 0]);
    let mut attr = [
        program.as_raw_fd() as u64,
        ITERATOR.into(),
        task.as_ptr() as u64,
        size_of_val(&task) as u64,
    ];
    // SAFETY: the kernel reads `task`, which is as long as said. The result is a new descriptor.
    let link = unsafe { OwnedFd::from_raw_fd(call(LINK_CREATE, &mut attr)? as i32) };
    // SAFETY: the array has no pointers. The result is a new descriptor.
    let mut output = unsafe { File::from_raw_fd(call(ITERATOR_CREATE, &mut [link.as_raw_fd(), 0])? as i32) };
    let (mut bytes, mut buffer, row) = (Vec::new(), [0; READ_BYTES], 8 * words);
    let key = |row: &[u8]| row.first_chunk().copied().map(u64::from_ne_bytes);
    // Once the walk of mappings was interrupted, each read after its end repeats the rows from that place on.
    loop {
        let got = output.read(&mut buffer[..READ_BYTES / row * row])?;
        let last = bytes.rchunks(row).next().and_then(key);
        match buffer[..got].chunks(row).position(|it| key(it) > last) {
            Some(first_new) => bytes.extend_from_slice(&buffer[first_new * row..got]),
            None => return Ok(bytes),
        }
    }
}

/// A `struct entry` for each descriptor of a process.
pub(crate) fn table_entries(process: i32) -> io::Result<Vec<u8>> {
    iterate(&loaded(&READERS)?.table_entries, process, 13)
}

/// The references of a description, from the number in its row of the table. The iterator has one itself.
pub(crate) fn references_in_table(stored: u64) -> u32 {
    let unstored = loaded(&READERS).map_or(0, |readers| readers.unstored_references);
    (stored as u32).wrapping_add(unstored).saturating_sub(1)
}

/// Like a read of its `maps`, this waits for the address space of the process.
pub(crate) fn locked_mappings(process: i32) -> io::Result<Vec<LockedMapping>> {
    const LOCKED: u64 = 1;
    let bytes = iterate(&loaded(&READERS)?.locked_mappings, process, 3)?;
    let rows = bytes.as_chunks::<8>().0.as_chunks::<3>().0.iter();
    let parse = |[start, tag, verdict]: [u64; 3]| LockedMapping {
        start,
        description: tag as u32,
        is_certain: verdict == LOCKED,
    };
    Ok(rows.map(|row| parse(row.map(u64::from_ne_bytes))).collect())
}

/// The first address of each mapping of a file, with the tag of its description.
pub(crate) fn mapped_files(process: i32) -> io::Result<Vec<(u64, u32)>> {
    let bytes = iterate(&loaded(&READERS)?.mapped_files, process, 2)?;
    let rows = bytes.as_chunks::<8>().0.as_chunks::<2>().0.iter();
    Ok(rows
        .map(|row| row.map(u64::from_ne_bytes))
        .map(|[start, tag]| (start, tag as u32))
        .collect())
}

/// All mappings of a process. Unlike `smaps`, this walks no page table.
pub fn raw_mappings(process: i32) -> io::Result<Vec<RawMapping>> {
    let bytes = iterate(&loaded(&READERS)?.raw_mappings, process, 4)?;
    let rows = bytes.as_chunks::<8>().0.as_chunks::<4>().0.iter();
    let parse = |[start, end, flags, policy]: [u64; 4]| RawMapping {
        start,
        end,
        flags,
        has_policy: policy != 0,
    };
    Ok(rows.map(|row| parse(row.map(u64::from_ne_bytes))).collect())
}

fn loaded<T>(result: &io::Result<T>) -> io::Result<&T> {
    result
        .as_ref()
        .map_err(|error| io::Error::new(error.kind(), error.to_string()))
}

/// Runs a program in the calling thread.
pub(crate) fn run(program: &io::Result<OwnedFd>, file: BorrowedFd<'_>, [a, b, c]: [u64; 3]) -> io::Result<u32> {
    run_with(loaded(program)?.as_fd(), [file.as_raw_fd() as u64, a, b, c])
}

/// The same for a program that takes no descriptor.
pub(super) fn run_with(program: BorrowedFd<'_>, arguments: [u64; 4]) -> io::Result<u32> {
    const TEST_RUN: u32 = 10;
    // The first word has the program and its result. The last two are the size and the address of its arguments.
    let mut attr = [
        program.as_raw_fd() as u64,
        0,
        0,
        0,
        0,
        size_of_val(&arguments) as u64,
        arguments.as_ptr() as u64,
    ];
    // SAFETY: the kernel reads `arguments`, and writes only the result.
    unsafe { call(TEST_RUN, &mut attr) }?;
    Ok((attr[0] >> 32) as u32)
}
