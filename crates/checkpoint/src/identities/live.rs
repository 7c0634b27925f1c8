//! Gives a process its shim where it runs, because the view of a volume takes the place of the plain directory.

use super::calls::{Code, Program};
use super::installation::{Calls, Installation};
use super::translation::fetch;
use dunlin_process::error::CaptureError;
use dunlin_process::tracee::injection::Injection;
use dunlin_process::tracee::pause::Pause;
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::procfs::maps::{self, Mapping};
use dunlin_sys::rights::Rights;
use dunlin_sys::stat_shim::table::{self, Numbers, Rule, shown};
use dunlin_sys::{nr, vmcopy};
use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

/// The inode number of the top of a view.
const TOP: u64 = 1;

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

/// Searches the code of a running process, so that its stop finds the results.
pub(crate) fn prepare(host: i32, rights: Rights) -> io::Result<()> {
    let dir = ProcDir::process(host);
    Calls::default().complete(&dir, &program(&maps::parse(&dir.bytes("maps")?)?, 0, rights));
    Ok(())
}

/// Makes a stopped process see the files on the device `view` as it has seen those of the directory with the numbers `plain`.
pub(crate) fn renumber(
    thread: &mut Injection<'_>,
    others: &mut [Pause],
    rights: Rights,
    (plain, view): (Numbers, u64),
) -> Result<(), CaptureError> {
    let (host, heap_end) = (thread.host, thread.call(nr::BRK, &[0])?);
    let (all, memory) = (
        maps::parse(&ProcDir::process(host).bytes("maps")?).map_err(std::io::Error::from)?,
        vmcopy::open_mem_writable(host)?,
    );
    let mut tables = all
        .iter()
        .filter(|it| !it.has_file() && !it.write && it.end - it.start == table::BYTES);
    let found = tables.find_map(|it| Some((it.start, table::read(|length| fetch(host, it.start, length))?)));
    let (at, mut next) = found.map_or_else(Default::default, |(at, earlier)| (Some(at), earlier));
    if next.rules.iter().any(|it| it.device == view) {
        return Ok(());
    }
    let top = shown(&next.rules, plain);
    next.rules
        .extend([Rule::of_file((view, TOP), top), Rule::of_device(view, top.0)]);
    let program = program(&all, heap_end, rights);
    let installation = Installation::plan((host, &memory), &program, &mut Calls::default(), at, &BTreeSet::new())?;
    if let Some(why) = &installation.flaw {
        tracing::warn!(host, "a process can see other numbers of its files, because {why}");
    }
    let Some(at) = installation.table.filter(|_| next.rules.len() <= table::MAX_RULES) else {
        return Ok(());
    };
    let (first, foothold) = thread.parts();
    let script = installation.mappings(foothold);
    if !script.is_empty() {
        script.run(first)?;
    }
    let bytes = table::write(&next);
    // A write by /proc does not wait for a missing page.
    fetch(host, at, bytes.len());
    vmcopy::write(&memory, at, &bytes)?;
    installation.write(&memory)?;
    for thread in others.iter_mut().chain([first]) {
        let registers = &mut thread.own_mut().registers;
        registers.rip = installation
            .twin(registers.rip, registers.orig_rax as i64)
            .unwrap_or(registers.rip);
    }
    Ok(())
}
