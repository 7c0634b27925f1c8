//! Reads the address space of a process, and decides for each mapping whether it can be restored. A mapping of an
//! unknown kind is an obstacle. No content is read here.

mod update;

pub use update::Update;

use crate::files::{DELETED, FileId, FileRef, NestFiles, is_in_shm, is_memory, is_silly};
use crate::machine::origin;
use crate::memory::{aio, hugepages, shared, system_v};
use crate::obstacle;
use crate::space::{KernelMapping, Mapping, MappingKind, Space};
use dunlin_proto::control::Obstacle;
use dunlin_proto::ids::{Pid, SegmentId, Slot};
use dunlin_sys::foothold::Foothold;
use dunlin_sys::nr;
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::procfs::maps::{self, VmFlags};
use dunlin_sys::procfs::stat::Layout;
use dunlin_sys::script::Script;
use rustix::fs::{AtFlags, CWD, FileType, Mode, OFlags, StatxFlags};
use std::cell::RefCell;
use std::collections::HashMap;
use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};

/// The flags in `VmFlags` that a program can set and that the destination restores.
const CARRIED: &[&[u8; 2]] = &[
    b"gd", b"lo", b"sr", b"rr", b"dc", b"nr", b"hg", b"nh", b"mg", b"dd", b"wf", b"sl",
];

const MCL_FUTURE: u32 = 2;
const MCL_ONFAULT: u32 = 4;

/// Reads all mappings with their flags from `smaps`. The kernel walks the page tables for that, so this is too slow for
/// the freeze.
pub fn listing(dir: &ProcDir) -> io::Result<Vec<(maps::Mapping, VmFlags)>> {
    let mut all = without_overlaps(maps::parse_with_flags(&dir.bytes("smaps")?)?);
    // The file does not exist if the kernel has no NUMA support.
    if let Ok(policies) = dir.text("numa_maps") {
        maps::add_policies(&mut all, &policies, Foothold::is_arena);
    }
    Ok(all)
}

/// The list of a running program takes several reads, and mappings can merge between them. The later entry is the newer one.
fn without_overlaps(listed: Vec<(maps::Mapping, VmFlags)>) -> Vec<(maps::Mapping, VmFlags)> {
    let mut all: Vec<(maps::Mapping, VmFlags)> = Vec::with_capacity(listed.len());
    for (mapping, flags) in listed {
        all.truncate(all.partition_point(|(earlier, _)| earlier.start < mapping.start));
        if let Some((earlier, _)) = all.last_mut() {
            earlier.end = earlier.end.min(mapping.start);
        }
        all.push((mapping, flags));
    }
    all
}

/// Adds flags to the mappings that were read during the freeze. Only `smaps` shows flags, and it is too slow then. So
/// each mapping gets the flags of an earlier one at the same place.
pub fn relisting(now: Vec<maps::Mapping>, earlier: &[(maps::Mapping, VmFlags)]) -> Vec<(maps::Mapping, VmFlags)> {
    let flags = |mapping: &maps::Mapping| {
        let overlaps = |old: &&(maps::Mapping, VmFlags)| {
            old.0.start < mapping.end && mapping.start < old.0.end && old.0.inode == mapping.inode
        };
        earlier[earlier.partition_point(|old| old.0.end <= mapping.start)..]
            .iter()
            .take_while(|old| old.0.start < mapping.end)
            .find(overlaps)
            .map(|(_, flags)| flags.clone())
            .unwrap_or_default()
    };
    now.into_iter()
        .map(|mapping| (mapping.clone(), flags(&mapping)))
        .collect()
}

/// What one look at a tree has found out about its mappings. Forked processes have most of them in common.
#[derive(Default)]
pub struct Findings {
    files: RefCell<HashMap<MountedFile, FileRef>>,
    /// Shared memory, by the first address of a mapping.
    memories: RefCell<HashMap<u64, (maps::Mapping, VmFlags, MappingKind)>>,
}

/// The mount, the device and the inode of a file, and its name in `maps`.
type MountedFile = (u64, u32, u32, u64, Vec<u8>);

/// Converts the address space of a process to the form in which it travels. The range `hole` is our own arena and is
/// left out.
///
/// Obstacles are added to `obstacles`, and their mappings are missing in the result.
#[allow(clippy::too_many_arguments)] // what the callers know of one process, each used once
pub fn read(
    pid: Pid,
    dir: &ProcDir,
    (nest, findings): (&NestFiles<'_>, &Findings),
    segment_of: SegmentOf<'_>,
    hole: (u64, u64),
    layout: Layout,
    brk: u64,
    all: &[(maps::Mapping, VmFlags)],
    obstacles: &mut Vec<Obstacle>,
) -> io::Result<Space> {
    let mut files = FileTable::new(nest, findings);
    let mut mappings = Vec::with_capacity(all.len());
    let mut future_locks = 0;
    for (mapping, flags) in all {
        let inside = mapping.start >= hole.0 && mapping.end <= hole.1;
        // We never lock our arena. If it is locked, the process has called mlockall(2) with MCL_FUTURE.
        if inside && flags.contains(b"lo") {
            future_locks = MCL_FUTURE | if flags.contains(b"lf") { MCL_ONFAULT } else { 0 };
        }
        // Another arena belongs to a move whose daemon was killed. It is not part of the program.
        if inside || Foothold::is_arena(mapping) || origin::is_part(mapping) || mapping.name == b"[vsyscall]" {
            continue;
        }
        match classify_once(dir, mapping, flags, segment_of, &mut files)? {
            Ok(kind) => mappings.push(portable(mapping, flags, kind)),
            Err((why, hint)) => {
                obstacles.push(obstacle::mapping(
                    pid,
                    (mapping.start, mapping.end),
                    &mapping.name,
                    why,
                    hint,
                ));
            }
        }
    }
    if hugepages::total(&mappings) > hugepages::MAX_BYTES {
        obstacles.push(obstacle::obstacle(
            pid,
            "memory",
            format_args!("process {pid}"),
            hugepages::TOO_LARGE,
            "use transparent huge pages (madvise)",
        ));
    }
    Ok(Space {
        layout: borders(layout, brk),
        auxv: dir.bytes("auxv")?,
        exe: exe(dir, nest)?,
        files: files.files,
        mappings,
        future_locks,
        vdso_hash: vdso_hash(dir, all)?,
    })
}

/// See [`Space::layout`].
pub fn borders(l: Layout, brk: u64) -> [u64; 11] {
    [
        l.start_code,
        l.end_code,
        l.start_data,
        l.end_data,
        l.start_brk,
        brk,
        l.start_stack,
        l.arg_start,
        l.arg_end,
        l.env_start,
        l.env_end,
    ]
}

/// Adds the call that gives a process these [`borders`]. It keeps its auxiliary vector if `auxv` is empty, and its executable
/// without `exe`. See PR_SET_MM_MAP in prctl(2).
pub fn add_description(script: &mut Script<'_>, borders: [u64; 11], auxv: &[u8], exe: Option<i32>) {
    const PR_SET_MM: u64 = 35;
    const PR_SET_MM_MAP: u64 = 14;
    let mut map = borders.map(u64::to_le_bytes).concat();
    map.extend(script.bytes(auxv).address.to_le_bytes());
    map.extend((auxv.len() as u32).to_le_bytes());
    map.extend(exe.unwrap_or(-1).to_le_bytes());
    let arguments = [
        PR_SET_MM,
        PR_SET_MM_MAP,
        script.bytes(&map).address,
        map.len() as u64,
        0,
    ];
    script.call("prctl", nr::PRCTL, &arguments);
}

fn exe(dir: &ProcDir, nest: &NestFiles<'_>) -> io::Result<FileRef> {
    let (link, exe) = (dir.path("exe"), nest.describe(&dir.path("exe"))?);
    carried_if_replaced(nest, exe, &link)
}

/// A package's upgrade replaces the files that a program executes and has mapped, here or on the destination.
fn carried_if_replaced(nest: &NestFiles<'_>, file: FileRef, link: &Path) -> io::Result<FileRef> {
    if !(file.path.ends_with(DELETED) || nest.is_replaced(&file)) || file.served.is_some() {
        return Ok(file);
    }
    let meta = std::fs::metadata(link)?;
    let carried = Some(FileId(meta.dev(), meta.ino()));
    Ok(FileRef { carried, ..file })
}

type Refusal = (&'static str, &'static str);

/// Finds the segment that memory is: its id, the node that manages it, and its length in bytes.
type SegmentOf<'a> = &'a dyn Fn(shared::Memory) -> Option<(SegmentId, Slot, u64)>;

/// Like [`classify`]. An equal mapping of another process shows the same shared memory.
fn classify_once(
    dir: &ProcDir,
    mapping: &maps::Mapping,
    flags: &VmFlags,
    segment_of: SegmentOf<'_>,
    files: &mut FileTable<'_>,
) -> io::Result<Result<MappingKind, Refusal>> {
    let known = &files.findings.memories;
    if let Some((other, its_flags, kind)) = known.borrow().get(&mapping.start)
        && (other, its_flags) == (mapping, flags)
    {
        return Ok(Ok(*kind));
    }
    let found = classify(dir, mapping, flags, segment_of, files)?;
    if let Ok(kind) = found
        && mapping.shared
        && kind.file().is_none()
        && kind != MappingKind::AioRing
    {
        known
            .borrow_mut()
            .insert(mapping.start, (mapping.clone(), flags.clone(), kind));
    }
    Ok(found)
}

fn classify(
    dir: &ProcDir,
    mapping: &maps::Mapping,
    flags: &VmFlags,
    segment_of: SegmentOf<'_>,
    files: &mut FileTable<'_>,
) -> io::Result<Result<MappingKind, Refusal>> {
    let has = |flag: &[u8; 2]| flags.contains(flag);
    let has_key = super::protection::key_of(mapping, flags).is_some();
    let memory = shared::Memory::of(mapping).filter(|_| mapping.shared && !has_key);
    if let Some((segment, manager, length)) = memory.and_then(segment_of) {
        return Ok(Ok(MappingKind::Segment {
            segment,
            manager,
            offset: mapping.offset,
            length,
        }));
    }
    if let Some(refusal) = refuse_private_view(mapping, segment_of) {
        return Ok(Err(refusal));
    }
    Ok(match mapping.name.as_slice() {
        b"[vdso]" => Ok(MappingKind::Kernel(KernelMapping::Vdso)),
        b"[vvar]" => Ok(MappingKind::Kernel(KernelMapping::Vvar)),
        b"[vvar_vclock]" => Ok(MappingKind::Kernel(KernelMapping::VvarClock)),
        b"[uprobes]" => Err(("it is being probed", "remove the uprobes on the program")),
        _ if aio::is(mapping) => aio::classify(dir, mapping)?,
        _ if hugepages::is(mapping) => Ok(hugepages::classify(&link_of(dir, mapping))?),
        _ if has(b"ht") => Err((
            "shared memory of explicit huge pages, or of a file in hugetlbfs, cannot be moved yet",
            "use transparent huge pages (madvise)",
        )),
        _ if has(b"ss") => Err((
            "it is a shadow stack",
            "start the program without shadow stacks (GLIBC_TUNABLES)",
        )),
        _ if has(b"pf") || has(b"io") => Err((
            "it is memory of a device",
            "close the device; processes that drive hardware stay where it is",
        )),
        _ if has_key && mapping.shared => Err((
            "it is shared, and guarded by a protection key (pkey_mprotect)",
            "keep the process on this node",
        )),
        _ if has(b"dp") => Ok(MappingKind::Droppable),
        _ if !mapping.has_file() && !mapping.shared => Ok(MappingKind::Anonymous),
        _ if shared::is(mapping) => {
            let link = link_of(dir, mapping);
            Ok(shared::classify(mapping, &link)?)
        }
        name if name.starts_with(b"/secretmem") => Err((
            "it is secret memory (memfd_secret), which nobody can read",
            "keep the process on this node",
        )),
        _ if system_v::is(mapping) => system_v::classify(dir, mapping)?,
        _ if files.is_served(dir, mapping)? => files.mapping(dir, mapping, has(b"mw"))?,
        _ if mapping.shared && is_carried_file(files.nest, dir, mapping)? => Ok(MappingKind::CarriedFile {
            file: file_id(mapping),
            offset: mapping.offset,
            writable: has(b"mw"),
        }),
        name if mapping.shared && (name.ends_with(DELETED) || is_silly(name, mapping.inode)) => Err((
            "it is shared, and its file has lost the name by which it was opened",
            "restart the program, so that it maps the file that is there now",
        )),
        name if name.starts_with(b"anon_inode:") || name.starts_with(b"socket:") => Err((
            "a ring or buffer shared with the kernel cannot be moved",
            "run the program with io_uring, perf and packet rings off",
        )),
        name if !name.starts_with(b"/") => Err(("it is of an unknown kind", "please report it")),
        _ => files.mapping(dir, mapping, has(b"mw"))?,
    })
}

/// A private mapping shows the present content of its memory in the pages that it has not written.
fn refuse_private_view(mapping: &maps::Mapping, segment_of: SegmentOf<'_>) -> Option<Refusal> {
    let memory = shared::Memory::of(mapping).filter(|_| !mapping.shared)?;
    let why = if mapping.name == dunlin_sys::shared::NAME || mapping.name.starts_with(b"/SYSV") {
        "it is a private mapping of shared memory, and would no longer show its changes"
    } else {
        segment_of(memory)?;
        "it is a private mapping of memory that several nodes use, and would miss their pages"
    };
    Some((why, "map it with MAP_SHARED, or keep the process on this node"))
}

/// The file of a mapping, by which the other processes of a move know it.
fn file_id(mapping: &maps::Mapping) -> FileId {
    let (major, minor) = mapping.device;
    FileId(rustix::fs::makedev(major, minor), mapping.inode)
}

/// Whether the mapped file travels with the process: it has no name, or is in the nest's /dev/shm.
fn is_carried_file(nest: &NestFiles<'_>, dir: &ProcDir, mapping: &maps::Mapping) -> io::Result<bool> {
    let link = link_of(dir, mapping);
    let name = &mapping.name;
    if is_memory(name) || is_in_shm(nest, &link, name)? {
        return Ok(true);
    }
    // On NFS, a deleted file has a name while it is open.
    let silly_names = u64::from(is_silly(name, mapping.inode));
    // The server of any other file is not asked, because it may be dead.
    if !name.starts_with(b"/") || !name.ends_with(b" (deleted)") && silly_names == 0 {
        return Ok(false);
    }
    let meta = std::fs::metadata(&link)?;
    Ok(meta.is_file() && meta.nlink() == silly_names)
}

/// The magic link to the file of a mapping.
pub fn link_of(dir: &ProcDir, mapping: &maps::Mapping) -> PathBuf {
    dir.path(&format!("map_files/{:x}-{:x}", mapping.start, mapping.end))
}

fn key_of(mapping: &maps::Mapping) -> (u32, u32, u64, Vec<u8>) {
    (mapping.device.0, mapping.device.1, mapping.inode, mapping.name.clone())
}

fn portable(mapping: &maps::Mapping, flags: &VmFlags, kind: MappingKind) -> Mapping {
    let protection = mapping.protection();
    let name = mapping
        .name
        .strip_prefix(b"[anon:")
        .and_then(|n| n.strip_suffix(b"]"))
        .map(<[u8]>::to_vec);
    Mapping {
        start: mapping.start,
        end: mapping.end,
        protection,
        kind,
        flags: flags.iter().copied().filter(is_carried).collect(),
        name,
    }
}

fn is_carried(flag: &[u8; 2]) -> bool {
    CARRIED.contains(&flag) || [maps::POLICY, maps::POLICY_NODE].contains(&flag[0])
}

/// The files of an address space. Each is listed once.
struct FileTable<'a> {
    nest: &'a NestFiles<'a>,
    findings: &'a Findings,
    files: Vec<FileRef>,
    by_inode: HashMap<(u32, u32, u64, Vec<u8>), u32>,
}

impl<'a> FileTable<'a> {
    fn new(nest: &'a NestFiles<'a>, findings: &'a Findings) -> FileTable<'a> {
        FileTable {
            nest,
            findings,
            files: Vec::new(),
            by_inode: HashMap::new(),
        }
    }

    /// Whether a mapping is of a file of the process's file root. That need not have a name.
    fn is_served(&self, dir: &ProcDir, mapping: &maps::Mapping) -> io::Result<bool> {
        if !self.nest.serves_any() || !mapping.name.starts_with(b"/") || is_memory(&mapping.name) {
            return Ok(false);
        }
        if let Some(index) = self.by_inode.get(&key_of(mapping)) {
            return Ok(self.files[*index as usize].served.is_some());
        }
        if let Some(file) = self.found(&mounted(mapping, &link_of(dir, mapping))) {
            return Ok(file.served.is_some());
        }
        let file = rustix::fs::open(link_of(dir, mapping), OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?;
        self.nest.serves(file.as_fd(), &mapping.name)
    }

    /// Describes a mapping of a file that the destination opens.
    fn mapping(
        &mut self,
        dir: &ProcDir,
        mapping: &maps::Mapping,
        writable: bool,
    ) -> io::Result<Result<MappingKind, Refusal>> {
        let (file, offset) = (self.index(mapping, &link_of(dir, mapping))?, mapping.offset);
        Ok(
            match (FileType::from_raw_mode(self.files[file as usize].mode), mapping.shared) {
                (FileType::RegularFile, true) if writable && self.nest.has_replaced(&mapping.name) => Err((
                    "it is shared and writable, and the destination has another version of its file",
                    "keep the file in a volume (`dunlin volumes add`)",
                )),
                (FileType::RegularFile, true) => Ok(MappingKind::SharedFile { file, offset, writable }),
                (FileType::RegularFile, false) => Ok(MappingKind::PrivateFile { file, offset }),
                _ => Err((
                    "it maps a device",
                    "close the device; processes that drive hardware stay where it is",
                )),
            },
        )
    }

    fn index(&mut self, mapping: &maps::Mapping, path: &Path) -> io::Result<u32> {
        let key = key_of(mapping);
        if let Some(index) = self.by_inode.get(&key) {
            return Ok(*index);
        }
        let id = mounted(mapping, path);
        let file = match self.found(&id) {
            Some(file) => file,
            None => {
                let file = self.describe(mapping, path)?;
                let id = id.filter(|(.., inode, _)| *inode == file.inode);
                self.findings.files.borrow_mut().extend(id.map(|id| (id, file.clone())));
                file
            }
        };
        let index = self.files.len() as u32;
        self.files.push(file);
        self.by_inode.insert(key, index);
        Ok(index)
    }

    /// The description that another process of the tree has brought.
    fn found(&self, id: &Option<MountedFile>) -> Option<FileRef> {
        self.findings.files.borrow().get(id.as_ref()?).cloned()
    }

    fn describe(&self, mapping: &maps::Mapping, path: &Path) -> io::Result<FileRef> {
        let file = self.nest.describe(path)?;
        // The program may run, and may have mapped another file there by now.
        if file.path != mapping.name
            && !(is_silly(&mapping.name, mapping.inode) && file.path.starts_with(&mapping.name))
        {
            return Err(io::ErrorKind::NotFound.into());
        }
        carried_if_replaced(self.nest, file, path)
    }
}

/// No file server is asked.
fn mounted(mapping: &maps::Mapping, link: &Path) -> Option<MountedFile> {
    let it = rustix::fs::statx(
        CWD,
        link,
        AtFlags::STATX_DONT_SYNC,
        StatxFlags::INO | StatxFlags::MNT_ID,
    )
    .ok()?;
    Some((
        it.stx_mnt_id,
        it.stx_dev_major,
        it.stx_dev_minor,
        it.stx_ino,
        mapping.name.clone(),
    ))
}

/// A hash of the vDSO's code.
pub fn vdso_hash(dir: &ProcDir, all: &[(maps::Mapping, VmFlags)]) -> io::Result<[u8; 32]> {
    let Some((vdso, _)) = all.iter().find(|(m, _)| m.name == b"[vdso]") else {
        return Ok([0; 32]);
    };
    let mut code = vec![0u8; vdso.length() as usize];
    std::fs::File::open(dir.path("mem"))?.read_exact_at(&mut code, vdso.start)?;
    Ok(*blake3::hash(&code).as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mapping_that_has_merged_replaces_those_listed_before() {
        let text =
            "1000-3000 rw-p 0 00:00 0\n3000-4000 r--p 0 00:00 0\n2000-6000 rw-p 0 00:00 0\n7000-8000 r--p 0 00:00 0\n";
        let listed = maps::parse(text.as_bytes()).unwrap().into_iter();
        let all = without_overlaps(listed.map(|mapping| (mapping, VmFlags::default())).collect());
        let ranges: Vec<_> = all.iter().map(|(mapping, _)| (mapping.start, mapping.end)).collect();
        assert_eq!(ranges, [(0x1000, 0x2000), (0x2000, 0x6000), (0x7000, 0x8000)]);
    }
}
