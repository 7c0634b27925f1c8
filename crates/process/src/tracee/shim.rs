//! Puts the [shim] for priority-inheriting (PI) mutexes into a running program, and switches it.
//!
//! The shim and the jumps to it are private memory of the process. So they move with it, children inherit them, and they need
//! no daemon. The program works after each single write, and the next daemon completes what a killed one has begun.

use super::code::{content, free_places, is_c_library, mmap_arguments, search_c_library};
use super::injection::{Injection, refused};
use super::pause::Pause;
use super::stop::STOP_PATIENCE;
use crate::error::CaptureError;
use dunlin_sys::procfs::maps::{self, Mapping};
use dunlin_sys::procfs::{ProcDir, parse_call};
use dunlin_sys::pthread::shim::{self, OFF, ON, SIGNATURE};
use dunlin_sys::pthread::sites::{self, Site};
use dunlin_sys::vmcopy;
use dunlin_sys::{PAGE, nr};
use std::fs::File;
use std::io;
use std::time::{Duration, Instant};

const MADV_POPULATE_READ: u64 = 22;

/// The address space of a process, and the PI calls in it.
struct Code {
    memory: File,
    mappings: Vec<Mapping>,
    /// Empty if the C library is unknown.
    sites: Vec<Site>,
}

impl Code {
    /// Only the tracer of `host`, which may be any thread, can write to the code.
    fn read(host: i32) -> io::Result<Code> {
        let memory = vmcopy::open_mem_writable(host)?;
        let mappings = maps::parse(&ProcDir::process(host).bytes("maps")?)?;
        let sites = search_c_library(&memory, &mappings, sites::find);
        Ok(Code {
            sites: sites.unwrap_or_default(),
            memory,
            mappings,
        })
    }

    fn shim(&self) -> Option<u64> {
        self.sites.iter().find_map(|site| site.shim)
    }

    fn is_on(&self, shim: u64) -> io::Result<bool> {
        let mut head = [0; 1 + SIGNATURE.len()];
        vmcopy::read(&self.memory, shim, &mut head)?;
        match head[1..] == SIGNATURE {
            true => Ok(head[0] == ON),
            false => Err(io::Error::other("another tool has redirected its futex calls")),
        }
    }

    /// Maps a shim that is off, within reach of an address. Returns its address.
    fn add_shim(&self, thread: &Injection<'_>, near: u64) -> Result<u64, CaptureError> {
        /// Another thread may take a free page first.
        const TRIES: usize = 8;
        for shim in free_places(&self.mappings, near, PAGE).into_iter().take(TRIES) {
            if thread.attempt(nr::MMAP, &mmap_arguments(shim, PAGE))? == shim as i64 {
                vmcopy::write(&self.memory, shim, &shim::page(shim, &self.sites))?;
                return Ok(shim);
            }
        }
        Err(refused("no page of code can be mapped near its C library"))
    }
}

/// Switches on the shim of a stopped thread's process, which gets one if it has none. Returns `false` if its C library is
/// unknown. Threads that are in a PI call already need [`restart_calls`].
pub fn switch_on(thread: &Injection<'_>) -> Result<bool, CaptureError> {
    let code = Code::read(thread.host_tid())?;
    let shim = match (code.shim(), code.sites.first()) {
        (Some(shim), _) => shim,
        (None, Some(site)) => code.add_shim(thread, site.address)?,
        (None, None) => return Ok(false),
    };
    // After a move, the page may still be on another node.
    thread.call(nr::MADVISE, &[shim, PAGE, MADV_POPULATE_READ])?;
    if code.is_on(shim)? {
        return Ok(true);
    }
    if code.sites.iter().any(|site| site.shim.is_none()) {
        // A running thread could fetch an instruction that is half written.
        with_callers_stopped(thread, || {
            let mut direct = code.sites.iter().enumerate().filter(|(_, site)| site.shim.is_none());
            direct.try_for_each(|(index, site)| {
                vmcopy::write(&code.memory, site.address, &shim::detour(shim, index, site))
            })
        })?;
    }
    vmcopy::write(&code.memory, shim, &[ON])?;
    Ok(true)
}

/// Makes the other threads of a stopped thread's process leave their PI calls. They repeat them through the shim.
pub fn restart_calls(thread: &Injection<'_>) -> Result<(), CaptureError> {
    with_callers_stopped(thread, || Ok(()))
}

/// Lets the kernel handle the PI mutexes of a running process again.
pub fn switch_off(host: i32) -> io::Result<()> {
    let code = Code::read(host)?;
    match code.shim() {
        Some(shim) if code.is_on(shim)? => vmcopy::overriding(host, || vmcopy::write(&code.memory, shim, &[OFF])),
        Some(_) | None => Ok(()),
    }
}

/// Why a process must not share memory between nodes: it can make PI mutexes, and cannot get a shim.
pub fn obstacle(host: i32) -> Option<&'static str> {
    const FUNCTION: &[u8] = b"pthread_mutexattr_setprotocol";
    const MAX_FILES: usize = 256;
    let code = Code::read(host).ok().filter(|code| code.sites.is_empty())?;
    // The names of imported functions are in the first mapping of an ELF file.
    let is_head = |m: &&Mapping| m.has_file() && !m.shared && m.offset == 0 && !is_c_library(m);
    let heads = code.mappings.iter().filter(is_head).take(MAX_FILES);
    heads
        .filter_map(|head| content(&code.memory, head, 1 << 20))
        .any(|bytes| bytes.split(|byte| *byte == 0).any(|name| name == FUNCTION))
        .then_some(
            "the program can make mutexes with priority inheritance, and its C library is not a known build of glibc",
        )
}

/// Calls `work` while the other threads are stopped that run or are in a PI call.
fn with_callers_stopped(thread: &Injection<'_>, work: impl FnOnce() -> io::Result<()>) -> Result<(), CaptureError> {
    let (mut pauses, threads) = (Vec::new(), ProcDir::process(thread.host).threads()?);
    let mut others = threads.into_iter().filter(|tid| *tid != thread.host_tid());
    let stopped = others.try_for_each(|tid| stop_caller(thread.host, tid).map(|pause| pauses.extend(pause)));
    let done = stopped.and_then(|()| Ok(work()?));
    for pause in pauses {
        // This fails only if the thread was killed.
        let _ = pause.end();
    }
    done
}

/// Stops a thread, unless it ends or sleeps in another call.
fn stop_caller(process: i32, tid: i32) -> Result<Option<Pause>, CaptureError> {
    let (dir, deadline) = (ProcDir::thread(process, tid), Instant::now() + STOP_PATIENCE);
    let must_stop = || may_be_in_call(&dir) && !dir.is_exiting();
    while must_stop() {
        match Pause::begin(tid) {
            // Init traces a thread for a moment after a clone(2).
            Err(_) if Instant::now() < deadline || !must_stop() => std::thread::sleep(Duration::from_millis(1)),
            stopped => return stopped.map(Some),
        }
    }
    Ok(None)
}

fn may_be_in_call(thread: &ProcDir) -> bool {
    let text = thread.text("syscall").unwrap_or_default();
    match parse_call(&text) {
        Some((number, [_, operation, ..])) => number == nr::FUTEX && sites::is_pi_operation(operation as i32),
        None => text.starts_with("running"),
    }
}
