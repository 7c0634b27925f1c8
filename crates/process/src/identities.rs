//! Lets the open files of a program with SQLite keep their device and inode numbers, by the [stat shim](stat_shim).
//!
//! SQLite tells by those numbers whether two connections of one process have the same database. Their record locks cannot
//! exclude each other. So a new connection that saw other numbers would write at the same time, and delete the other's log.

use crate::descriptors::file::{Named, NamedKind};
use crate::descriptors::{Description, DescriptionKind, Files};
use crate::error::{During, RestoreError};
use crate::files::{FileId, FileRef, identify};
use crate::obstacle::obstacle;
use crate::space::{MappingKind, Space};
use crate::tracee::{Tracee, code};
use dunlin_sys::nr;
use dunlin_sys::procfs::{ProcDir, maps};
use dunlin_sys::script::Script;
use dunlin_sys::stat_shim::{self, HEAD_BYTES, MAX_RULES, Rule, TABLE_AT};
use dunlin_sys::vmcopy::{self, Span};
use rustix::fs::OFlags;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;

/// The flags with which SQLite opens a database.
const OF_DATABASE: OFlags = OFlags::RDWR.union(OFlags::NOFOLLOW);

/// A stopped process, or its blank.
pub(crate) struct Subject<'a> {
    pub host: i32,
    pub space: &'a Space,
    pub files: &'a Files,
    /// The written pages of its private file mappings.
    pub file_pages: &'a BTreeMap<u64, Vec<u8>>,
}

impl Subject<'_> {
    /// The descriptors of the files that are to keep their numbers, with those that this node's kernel gives them.
    pub fn read(&self) -> Vec<(i32, FileId)> {
        let flags = |it: &Description| OFlags::from_bits_retain(it.flags);
        let may_be_database = |it: &Description| is_regular(it) && !flags(it).contains(OFlags::WRONLY);
        let is_database = |it: &Description| is_regular(it) && flags(it).contains(OF_DATABASE);
        if !self.files.descriptions.iter().any(is_database) && self.wal_index().is_none() && self.shims().is_empty() {
            return Vec::new();
        }
        let all = self.files.numbers().into_iter().zip(&self.files.descriptions);
        let numbers = all.filter_map(|(number, it)| number.filter(|_| may_be_database(it)));
        numbers
            .filter_map(|number| {
                self.identify(number)
                    .map(|(device, inode)| (number, FileId(device, inode)))
            })
            .collect()
    }

    /// Makes the blank see the numbers that the process saw. The pager must serve its memory.
    ///
    /// A process that cannot get the shim is refused only in WAL mode, because nothing else proves that it uses SQLite.
    pub fn keep(&self, tracee: &Tracee, memory: &File, on_source: &[(i32, FileId)]) -> Result<(), RestoreError> {
        let old = self
            .shims()
            .into_iter()
            .find_map(|shim| Some((shim, self.rules_of(shim)?)));
        let (shim, old) = old.unzip();
        let changes = on_source
            .iter()
            .filter_map(|&(number, FileId(device, inode))| Some(((device, inode), self.identify(number)?)));
        let rules = next_rules(old.unwrap_or_default(), &changes.collect());
        let shim = match shim {
            None if rules.iter().all(|(from, to)| from == to) => return Ok(()),
            _ if rules.len() > MAX_RULES => Err("it has too many files open"),
            Some(shim) => Ok(shim),
            None => install(tracee, memory)?,
        };
        match (shim, self.wal_index()) {
            (Ok(shim), _) => {
                let table = stat_shim::table(&rules);
                // A write by /proc does not wait for a missing page.
                self.fetch(shim + TABLE_AT, table.len());
                vmcopy::write(memory, shim + TABLE_AT, &table).during(tracee.pid, "keeping the numbers of its files")
            }
            (Err(why), Some(index)) => Err(RestoreError::Obstacles(vec![obstacle(
                tracee.pid,
                "file",
                index.as_path().display(),
                format!("SQLite in WAL mode would take its database for another file after a move, because {why}"),
                "keep the program on this node, or use journal_mode=DELETE with one connection",
            )])),
            (Err(_), None) => Ok(()),
        }
    }

    fn identify(&self, number: i32) -> Option<(u64, u64)> {
        identify(ProcDir::process(self.host).path(&format!("fd/{number}")))
    }

    fn wal_index(&self) -> Option<&FileRef> {
        let shared = self
            .space
            .mappings
            .iter()
            .filter(|it| matches!(it.kind, MappingKind::SharedFile { .. }));
        let mut files = shared.filter_map(|it| self.space.files.get(it.kind.file()? as usize));
        files.find(|file| file.path.ends_with(b"-shm"))
    }

    /// Where the shim may be.
    fn shims(&self) -> BTreeSet<u64> {
        const PROT_EXEC: u32 = 4;
        let code = || self.space.mappings.iter().filter(|it| it.protection & PROT_EXEC != 0);
        let pages = code().flat_map(|it| self.file_pages.range(it.start..it.end));
        let has_room = |shim: &u64| {
            code().any(|it| {
                it.kind == MappingKind::Anonymous
                    && it.start <= *shim
                    && shim.saturating_add(stat_shim::BYTES) <= it.end
            })
        };
        pages
            .flat_map(|(address, page)| stat_shim::candidates(page, *address))
            .filter(has_room)
            .collect()
    }

    fn rules_of(&self, shim: u64) -> Option<Vec<Rule>> {
        let bytes = stat_shim::table_bytes(&self.fetch(shim + TABLE_AT, HEAD_BYTES)?)?;
        Some(stat_shim::rules(&self.fetch(shim + TABLE_AT, bytes)?))
    }

    fn fetch(&self, address: u64, len: usize) -> Option<Vec<u8>> {
        let mut bytes = vec![0; len];
        (vmcopy::gather(self.host, &[Span { address, len }], &mut bytes) == Ok(len)).then_some(bytes)
    }
}

fn is_regular(description: &Description) -> bool {
    match &description.kind {
        DescriptionKind::Served(served) => rustix::fs::FileType::from_raw_mode(served.file.mode).is_file(),
        DescriptionKind::Named(Named { kind, .. }) => *kind == NamedKind::Regular,
        _ => false,
    }
}

/// `changes` has the numbers of each file on the source, and here. The former get a rule too, because a thread may have stopped
/// between its call and the search.
fn next_rules(old: Vec<Rule>, changes: &BTreeSet<Rule>) -> Vec<Rule> {
    let old = BTreeMap::from_iter(old.into_iter().rev());
    let shown = |there| *old.get(&there).unwrap_or(&there);
    let here = changes.iter().map(|&(there, here)| (here, shown(there)));
    here.chain(changes.iter().map(|&(there, _)| (there, shown(there))))
        .collect()
}

/// Returns the address of a new shim without a table, or why there can be none.
fn install(tracee: &Tracee, memory: &File) -> Result<Result<u64, &'static str>, RestoreError> {
    const DOING: &str = "redirecting its stat(2) calls";
    let listing = ProcDir::process(tracee.host).bytes("maps").during(tracee.pid, DOING)?;
    let mappings = maps::parse(&listing).during(tracee.pid, DOING)?;
    if is_pure_go(tracee.host, memory, &mappings) {
        return Ok(Err("this Go program does not use the C library for its files"));
    }
    let Some(sites) = code::search_c_library(memory, &mappings, stat_shim::sites) else {
        return Ok(Err("its C library is not a known build of glibc"));
    };
    let Some(&shim) = code::free_places(&mappings, sites[0].0, stat_shim::BYTES).first() else {
        return Ok(Err("no code can be mapped near its C library"));
    };
    let mut script = Script::new(&tracee.foothold.arena);
    script.call("mmap", nr::MMAP, &code::mmap_arguments(shim, stat_shim::BYTES));
    tracee.run(tracee.host, script, DOING)?;
    for (address, bytes) in stat_shim::patches(shim, &sites) {
        vmcopy::write(memory, address, &bytes).during(tracee.pid, DOING)?;
    }
    Ok(Ok(shim))
}

/// Go makes its own system calls, also in a translation of SQLite. With the original, it imports one of these functions.
fn is_pure_go(host: i32, memory: &File, mappings: &[maps::Mapping]) -> bool {
    /// The type and the name of the ELF note with Go's build ID.
    const NOTE: &[u8] = b"\x04\0\0\0Go\0\0";
    const IMPORTS: [&[u8]; 4] = [b"fstat", b"fstat64", b"__fxstat64", b"sqlite3_open_v2"];
    let program = ProcDir::process(host).link("exe").unwrap_or_default();
    let first = mappings
        .iter()
        .find(|it| it.offset == 0 && it.name == program.as_os_str().as_encoded_bytes());
    let head = |bytes| {
        first
            .and_then(|it| code::content(memory, it, bytes))
            .unwrap_or_default()
    };
    head(dunlin_sys::PAGE).windows(NOTE.len()).any(|bytes| bytes == NOTE)
        && !head(1 << 20)
            .split(|byte| *byte == 0)
            .any(|name| IMPORTS.contains(&name))
}
