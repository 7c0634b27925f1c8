//! Decides which memory of moving processes becomes a segment, and names what is in the way.

use super::{Programs, open_files};
use crate::nest_shm::{Name, Opened, describe};
use dunlin_process::hint::Hint;
use dunlin_process::memory::shared::{Memory, Place};
use dunlin_process::obstacle::{descriptor, obstacle, summary};
use dunlin_process::surroundings::mappings::Unread;
use dunlin_process::tracee::shim;
use dunlin_proto::control::Obstacle;
use dunlin_proto::ids::Pid;
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::procfs::fdinfo::FdInfo;
use rustix::fs::{OFlags, SealFlags, fcntl_get_seals, fgetxattr};
use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::os::unix::fs::MetadataExt;

/// A file or System V memory with more content than this follows its processes as a segment. Less is compared in the freeze.
const LARGE_BYTES: u64 = 16 << 20;
const TOGETHER: Hint = Hint::Tree("move all its processes together (--tree)");

/// Memory that is a segment, or must become one, when some processes move.
pub struct Candidate {
    /// Identifies it on this node.
    pub memory: Memory,
    /// The processes that have it mapped and stay.
    pub staying: BTreeSet<Pid>,
    /// Why it cannot become a segment.
    pub obstacles: Vec<Obstacle>,
    pub(crate) name: Option<Name>,
    /// A moving process's PID on this machine, and its mapping of the memory.
    pub(crate) mapped: (i32, Place),
}

/// What a process of the nest has mapped and open.
struct Holdings {
    pid: Pid,
    host: i32,
    places: Vec<Place>,
    files: OnceCell<Vec<(i32, Memory)>>,
    /// A descriptor with O_DIRECT.
    direct: OnceCell<Option<i32>>,
}

impl Holdings {
    fn maps(&self, memory: Memory) -> bool {
        self.places.iter().any(|place| place.memory == memory)
    }

    fn files(&self) -> &[(i32, Memory)] {
        self.files.get_or_init(|| open_files(self.host).collect())
    }

    /// The obstacle that the process has a descriptor of the memory.
    fn descriptor(&self, memory: Memory) -> Option<Obstacle> {
        let Memory::File(_) = memory else { return None };
        let (number, _) = self.files().iter().find(|(_, file)| *file == memory)?;
        let what = ProcDir::process(self.host).link(&format!("fd/{number}")).ok()?;
        let why = "a process that stays here shares this memory, and a descriptor does not reach pages on other nodes";
        let hint = Hint::OrTree(
            "close the descriptor after mmap(2)",
            "move all its processes together (--tree)",
        );
        Some(descriptor(self.pid, *number, what.display(), why, hint))
    }

    /// An obstacle in how the process uses memory that it has mapped.
    fn mapping(&self, memory: Memory, name: Option<&Name>) -> Option<Obstacle> {
        let places = || self.places.iter().filter(|place| place.memory == memory);
        places().next()?;
        let why = if places().any(|place| !place.is_shared) {
            "a private mapping of it would miss the pages on other nodes".into()
        } else if name.is_none()
            && places().any(|place| !place.may_write(self.host))
            && !ProcDir::process(self.host).is_ending()
        {
            "the kernel does not report the page faults of a process that may only read it".into()
        } else {
            let number = (*self.direct.get_or_init(|| self.find_direct()))?;
            format!("fd {number} has O_DIRECT, and a direct transfer loses data if its page leaves the node")
        };
        Some(obstacle(self.pid, "sharing", describe(name), why, TOGETHER))
    }

    fn find_direct(&self) -> Option<i32> {
        let dir = ProcDir::process(self.host);
        self.files().iter().map(|(number, _)| *number).find(|number| {
            let info = dir
                .text(&format!("fdinfo/{number}"))
                .ok()
                .and_then(|text| FdInfo::parse(&text).ok());
            // On a pipe, the flag means packets.
            info.is_some_and(|info| info.flags & OFlags::DIRECT.bits() != 0)
                && dir.link(&format!("fd/{number}")).is_ok_and(|path| path.is_absolute())
        })
    }
}

impl Programs {
    /// See [`SharedMemory::candidates`](crate::SharedMemory::candidates).
    pub fn candidates(&self, process_set: &[(Pid, i32)], tree: bool) -> Vec<Candidate> {
        let mut mapped = BTreeMap::new();
        for (pid, host) in process_set {
            for place in self.places(*host).into_iter().filter(|place| place.is_shared) {
                mapped.entry(place.memory).or_insert((*pid, *host, place));
            }
        }
        if mapped.is_empty() {
            return Vec::new();
        }
        let ((all, unread), mut moving): (_, BTreeSet<i32>) =
            (self.holdings(), process_set.iter().map(|(_, host)| *host).collect());
        for other in all.iter().filter(|_| tree) {
            if ProcDir::process(other.host)
                .stat()
                .map_or(true, |stat| moving.contains(&stat.ppid))
            {
                moving.insert(other.host);
            }
        }
        let candidate = |(memory, (pid, host, place)): (Memory, (Pid, i32, Place))| {
            let is_served = self.shm.serves(memory);
            let uses =
                |other: &Holdings| other.maps(memory) || is_served && other.files().iter().any(|it| it.1 == memory);
            let staying = all.iter().filter(|other| !moving.contains(&other.host) && uses(other));
            let staying: BTreeSet<Pid> = staying.map(|other| other.pid).collect();
            let (name, mut obstacles) = (self.shm.name_of(memory), Vec::new());
            if self.table.shared(memory).is_none() {
                if let Some(unread) = Unread::that_may_map(&unread, || self.shm.open_mapped(host, &place).ok()) {
                    return Some(Candidate {
                        memory,
                        staying,
                        obstacles: vec![unread.obstacle(pid)],
                        name,
                        mapped: (host, place),
                    });
                }
                let file = self.shm.open_mapped(host, &place).ok()?;
                let is_large =
                    !matches!(memory, Memory::Anonymous(_)) && file.metadata().ok()?.blocks() * 512 > LARGE_BYTES;
                if staying.is_empty()
                    && !is_large
                    && !dunlin_sys::shared::is_relaxed(&file)
                    && self.table.of_memory(memory).is_none()
                {
                    return None;
                }
                let what = describe(name.as_ref());
                // A copy keeps locks and shared offsets, and needs no service at the destination.
                let is_needed = !staying.is_empty() || self.table.of_memory(memory).is_some();
                let descriptor = |one: &Holdings| one.descriptor(memory).filter(|_| !(is_served && is_needed));
                obstacles.extend(
                    all.iter()
                        .filter_map(|one| descriptor(one).or_else(|| one.mapping(memory, name.as_ref()))),
                );
                let why = unfit(&file, name.as_ref())
                    .filter(|_| !is_served)
                    .or_else(|| staying.first().and_then(|_| unknown_library(&all, memory)));
                obstacles.extend(why.map(|why| obstacle(pid, "sharing", what, why, TOGETHER)));
            }
            // Memory that nobody leaves behind can also travel as a copy.
            (obstacles.is_empty() || !staying.is_empty()).then_some(Candidate {
                memory,
                staying,
                obstacles,
                name,
                mapped: (host, place),
            })
        };
        mapped.into_iter().filter_map(candidate).collect()
    }

    /// Checks that memory can become a segment for a program of another node that opens it. Most programs never close the
    /// descriptor of shm_open(3). So a descriptor is not in the way.
    pub fn may_offer(&self, opened: &Opened, name: &Name) -> Result<(), String> {
        let (memory, file) = (opened.memory, &opened.file);
        let (all, unread) = self.holdings();
        if let Some(unread) = Unread::that_may_map(&unread, || Some(file)) {
            return Err(unread.to_string());
        }
        let find = |one: &Holdings| one.mapping(memory, Some(name));
        let why = all.iter().find_map(find).map(|found| summary(&[found]));
        why.or_else(|| unfit(file, Some(name)).filter(|_| !self.shm.serves(memory)))
            .or_else(|| unknown_library(&all, memory))
            .map_or(Ok(()), Err)
    }

    /// The holdings of all programs, and those whose mappings are missing there.
    fn holdings(&self) -> (Vec<Holdings>, Vec<Unread>) {
        let mut all = Vec::new();
        let mut unread = Vec::new();
        for ((pid, host), places) in self.search(self.all()) {
            unread.extend(places.as_ref().err());
            all.push(Holdings {
                pid,
                host,
                places: places.unwrap_or_default(),
                files: OnceCell::new(),
                direct: OnceCell::new(),
            });
        }
        (all, unread)
    }
}

/// Why another node cannot have a replica of a file that the shm service does not serve.
fn unfit(file: &File, name: Option<&Name>) -> Option<String> {
    let meta = file.metadata().ok()?;
    let why = if matches!(name, Some(Name::File { .. })) {
        "its node has a native nest (Linux before 6.9, or native_shm), where write(2) would miss the pages on other nodes"
    } else if meta.len() == 0 {
        "it has no size yet"
    } else if fcntl_get_seals(file).is_ok_and(|seals| seals.intersects(SealFlags::WRITE | SealFlags::FUTURE_WRITE)) {
        "it is sealed against writing, so its pages cannot be taken out"
    } else if meta.nlink() > u64::from(name.is_some()) {
        "it lies in a directory below /dev/shm"
    } else {
        fgetxattr(file, "system.posix_acl_access", &mut [0u8; 0][..]).ok()?;
        "it has an access control list"
    };
    Some(why.into())
}

/// Why a process that has the memory mapped cannot get the shim that it needs. One process of each program is examined.
fn unknown_library(all: &[Holdings], memory: Memory) -> Option<String> {
    let mut programs = BTreeSet::new();
    all.iter()
        .filter(|one| one.maps(memory) && programs.insert(ProcDir::process(one.host).link("exe").ok()))
        .find_map(|one| shim::obstacle(one.host).map(String::from))
}
