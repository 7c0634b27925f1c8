//! Gives a process its shim where it runs, because it changes between the view of a volume and the plain directory.

use super::calls::{Code, Program};
use super::installation::{Calls, Installation};
use super::translation::fetch;
use dunlin_process::error::CaptureError;
use dunlin_process::tracee::injection::Injection;
use dunlin_process::tracee::pause::Pause;
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::procfs::maps::{self, Mapping};
use dunlin_sys::rights::Rights;
use dunlin_sys::stat_shim::renumbering::Renumbering;
use dunlin_sys::stat_shim::table::{self, Numbers, Rule, Table, shown};
use dunlin_sys::stat_shim::tags;
use dunlin_sys::{PAGE, nr, vmcopy};
use rustix::mm::{MapFlags, ProtFlags};
use std::collections::{BTreeSet, HashMap};
use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

/// The inode number of the top of a view.
const TOP: u64 = 1;
/// How many renumberings a return remembers.
const MOST_MADE: usize = 2;
const MAP_ANONYMOUS: u32 = 0x20;

fn program(all: &[Mapping], heap_end: u64, rights: Rights) -> Program<'_> {
    let code = all
        .iter()
        .filter(|it| it.execute && !it.shared && it.has_file())
        .map(|it| Code {
            start: it.start,
            end: it.end,
            offset: it.offset,
            inode: it.inode,
            path: Path::new(OsStr::from_bytes(&it.name)),
        });
    let code = code.collect();
    Program { code, heap_end, rights }
}

/// Searches the code of a running process, so that its stop finds the results. Returns whether all calls can be patched.
pub(crate) fn prepare(host: i32, rights: Rights) -> io::Result<bool> {
    let (dir, mut calls) = (ProcDir::process(host), Calls::default());
    calls.complete(&dir, &program(&maps::parse(&dir.bytes("maps")?)?, 0, rights));
    Ok(calls.is_whole())
}

/// The two ways to the files of a volume.
#[derive(Debug, Clone, Copy)]
pub struct Ways {
    /// The numbers of its plain directory.
    pub plain: Numbers,
    /// The device of its view.
    pub view: u64,
}

impl Ways {
    /// The rules by which the view looks like the plain directory. `like` gives the device and the renumbering.
    fn rules(self, like: Rule, top: u64) -> [Rule; 4] {
        let (whole, tag) = (
            Rule {
                device: self.view,
                ..like
            },
            tags::of_device(self.plain.0),
        );
        let changed = |mask, inode, change| Rule {
            mask,
            inode,
            change,
            ..whole
        };
        let untagged = |tag| changed(tags::BITS, tag, tag);
        [
            changed(u64::MAX, TOP, TOP ^ top),
            untagged(tag),
            untagged(2 * tag),
            whole,
        ]
    }
}

/// What the processes of one return to the plain directory have in common.
pub struct Return {
    ways: Ways,
    /// What the view has shown.
    renumbering: Renumbering,
    /// What a process gets that had these rules for the view, and this renumbering.
    made: HashMap<(Vec<Rule>, Renumbering), Renumbering>,
}

impl Return {
    /// From now on, the view must show the numbers of the disk.
    pub fn new(ways: Ways, renumbering: Renumbering) -> Return {
        let made = HashMap::new();
        Return {
            ways,
            renumbering,
            made,
        }
    }

    /// Whether the view has shown the inode numbers of the disk all along.
    pub fn keeps_numbers(&self) -> bool {
        self.renumbering.keeps_numbers()
    }
}

/// Where a process will meet the files of a plain directory.
#[derive(Debug, Default)]
pub struct Places {
    /// The numbers of the mounts that show nothing else.
    pub mounts: BTreeSet<u64>,
    /// The inode numbers of its deleted files, which are on another mount.
    pub deleted: BTreeSet<u64>,
}

/// The shim of a stopped process, which may not have one yet.
pub(crate) struct Shim {
    mappings: Vec<Mapping>,
    memory: File,
    at: Option<u64>,
    table: Table,
}

impl Shim {
    pub fn of(host: i32) -> io::Result<Shim> {
        let mappings = maps::parse(&ProcDir::process(host).bytes("maps")?)?;
        let mut tables = mappings
            .iter()
            .filter(|it| !it.has_file() && !it.write && it.end - it.start == table::BYTES);
        let found = tables.find_map(|it| Some((it.start, table::read(|length| fetch(host, it.start, length))?)));
        let (at, table) = found.map_or_else(Default::default, |(at, table)| (Some(at), table));
        let memory = vmcopy::open_mem_writable(host)?;
        Ok(Shim {
            mappings,
            memory,
            at,
            table,
        })
    }

    /// Makes the process see the view as it has seen the plain directory. Returns whether that needs new rules.
    pub fn add_view(&mut self, ways: Ways) -> bool {
        let rules = &mut self.table.rules;
        let (is_new, top) = (rules.iter().all(|it| it.device != ways.view), shown(rules, ways.plain));
        if is_new {
            rules.extend(ways.rules(Rule::of_device(ways.view, top.0), top.1));
        }
        is_new
    }

    /// Makes the process see both the plain directory and the view as it has seen the view so far.
    pub fn add_plain(&mut self, thread: &Injection<'_>, all: &mut Return, places: &Places) -> Result<(), CaptureError> {
        let (ways, host) = (all.ways, thread.host);
        let (mut of_view, mut rules): (Vec<Rule>, Vec<Rule>) =
            self.table.rules.iter().partition(|it| it.device == ways.view);
        let whole = of_view.iter().find(|it| it.mask == 0);
        let whole = whole.copied().unwrap_or(Rule::of_device(ways.view, ways.view));
        let earlier = Renumbering::read(|length| fetch(host, whole.renumbering, length));
        let room = earlier
            .as_ref()
            .map(|it| (whole.renumbering, room_for(it.bytes().len())));
        of_view.iter_mut().for_each(|it| it.renumbering = 0);
        // A user can give each process another large one.
        if all.made.len() > MOST_MADE {
            all.made.clear();
        }
        let entry = all.made.entry((of_view, earlier.unwrap_or_default()));
        let made = entry.or_insert_with_key(|(of_view, earlier)| {
            let between = |inode| shown(of_view, (ways.view, inode)).1;
            all.renumbering.before(between, earlier)
        });
        let renumbering = self.place(thread, made.bytes(), room)?;
        let like = Rule {
            renumbering,
            magic: whole.magic,
            ..Rule::of_device(ways.plain.0, whole.shown)
        };
        rules.retain(|it| it.renumbering == 0 || it.renumbering != whole.renumbering);
        let deleted = places.deleted.iter().map(|&inode| Rule {
            mask: u64::MAX,
            inode,
            ..like
        });
        let mounted = places.mounts.iter().map(|&mount| Rule { mount, ..like });
        self.table.rules = deleted
            .chain(mounted)
            .chain(ways.rules(like, ways.plain.1))
            .chain(rules)
            .collect();
        Ok(())
    }

    /// Returns the address of a renumbering. The room of the last one stays mapped, because a thread may be reading it.
    fn place(&self, thread: &Injection<'_>, bytes: &[u8], last: Option<(u64, u64)>) -> Result<u64, CaptureError> {
        let room = room_for(bytes.len());
        match last {
            Some((at, has)) if has >= room => return Ok(self.write(thread.host, at, bytes).map(|()| at)?),
            Some((at, has)) => thread.drop_pages(&[(at, at + has)])?,
            None => {}
        }
        let (protection, how) = (ProtFlags::READ.bits(), MapFlags::PRIVATE.bits() | MAP_ANONYMOUS);
        let at = thread.call(nr::MMAP, &[0, room, protection.into(), how.into(), u64::MAX, 0])?;
        vmcopy::write(&self.memory, at, bytes)?;
        Ok(at)
    }

    fn write(&self, host: i32, at: u64, bytes: &[u8]) -> io::Result<()> {
        // A write by /proc does not wait for a missing page.
        fetch(host, at, bytes.len());
        vmcopy::write(&self.memory, at, bytes)
    }

    /// Gives the process these rules, and the patches that it lacks.
    pub fn install(self, thread: &mut Injection<'_>, others: &mut [Pause], rights: Rights) -> Result<(), CaptureError> {
        let (host, program) = (
            thread.host,
            program(&self.mappings, thread.call(nr::BRK, &[0])?, rights),
        );
        let mut calls = Calls::default();
        let installation = Installation::plan((host, &self.memory), &program, &mut calls, self.at)?;
        if let Some(why) = &installation.flaw {
            tracing::warn!(host, "a process can see other numbers of its files, because {why}");
        }
        let Some(at) = installation
            .table
            .filter(|_| self.table.rules.len() <= table::MAX_RULES)
        else {
            return Ok(());
        };
        let (first, foothold) = thread.parts();
        let script = installation.mappings(foothold);
        if !script.is_empty() {
            script.run(first)?;
        }
        self.write(host, at, &table::write(&self.table))?;
        installation.write(&self.memory)?;
        for thread in others.iter_mut().chain([first]) {
            let registers = &mut thread.own_mut().registers;
            registers.rip = installation
                .twin(registers.rip, registers.orig_rax as i64)
                .unwrap_or(registers.rip);
        }
        Ok(())
    }
}

fn room_for(bytes: usize) -> u64 {
    PAGE.max(bytes.next_power_of_two() as u64)
}
