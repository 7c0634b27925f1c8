//! Finds the private mappings of segments, which show zeros for pages that are elsewhere until they are attached.
//!
//! Every program makes private mappings of files, so the filter notifies only those of a [marked](dunlin_sys::shared::mark)
//! process. A process is marked when it gets a descriptor of a segment. A regular look finds what that has missed.

use super::attaching::is_attached;
use super::{Programs, open_files};
use dunlin_peers::timers;
use dunlin_process::error::CaptureError;
use dunlin_process::memory::shared::{Memory, Place};
use dunlin_proto::ids::Pid;
use dunlin_sys::mutex::lock;
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::ptrace::escort::other_tracer;
use dunlin_sys::stall::{Subject, Task};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The pause after a look is this many times as long as the look, within these limits.
const PAUSE_FACTOR: u32 = 50;
const MIN_PAUSE: Duration = Duration::from_millis(500);
const MAX_PAUSE: Duration = Duration::from_secs(5);
/// Marking and attaching read the memory of a process.
const VISIT: Task = Task::per_call("private maps", Duration::from_secs(1));

/// Begins a look if one is due. It has a thread of its own, because a process can be slow to stop.
pub fn look(programs: &Arc<Programs>) {
    let (this, began) = (programs.clone(), Instant::now());
    let has_files = programs.table.find(|it| matches!(it.memory, Memory::File(_))).is_some();
    let mut next = lock(&programs.next_look);
    let look = move || {
        mark_holders(&this);
        attach_unseen(&this);
        let pause = (began.elapsed() * PAUSE_FACTOR).clamp(MIN_PAUSE, MAX_PAUSE);
        *lock(&this.next_look) = Some(Instant::now() + pause);
    };
    if has_files && next.is_some_and(|at| at <= began) && timers::spawn("private maps", look).is_ok() {
        *next = None;
    }
}

/// Marks the processes that have a segment open.
fn mark_holders(programs: &Arc<Programs>) {
    let all = programs
        .all()
        .into_iter()
        .map(|(_, host)| (Subject::Process(host), host));
    let programs = programs.clone();
    VISIT.each(all, move |host| {
        open_files(host).any(|(_, file)| programs.table.shared(file).is_some())
            && !is_traced(host)
            && programs.mark(host)
    });
}

fn attach_unseen(programs: &Arc<Programs>) {
    let mut found: BTreeMap<Memory, BTreeMap<(Pid, i32), u64>> = BTreeMap::new();
    // The next look tries a process again that cannot be read.
    for (process, places) in programs.search(programs.all()) {
        for place in places.iter().flatten().filter(|it| !it.is_shared) {
            *found.entry(place.memory).or_default().entry(process).or_default() += place.end - place.start;
        }
    }
    for state in programs.engine.states() {
        // It takes long to ask the kernel which mappings are attached.
        if let Some(record) = programs.table.get(state.id)
            && let Some(all) = found.get(&record.memory)
            && all.values().sum::<u64>() != state.private_bytes
        {
            for &(pid, host) in all.keys() {
                let (programs, memory) = (programs.clone(), record.memory);
                let attach = move || attach_private(&programs, pid, host, memory);
                if let Ok(Err(error)) = VISIT.run(Subject::Process(host), attach) {
                    tracing::debug!(%pid, %error, "a private mapping of a segment is not attached yet");
                }
            }
        }
    }
}

fn attach_private(programs: &Programs, pid: Pid, host: i32, memory: Memory) -> Result<(), CaptureError> {
    let is_unseen = |it: &Place| !it.is_shared && it.memory == memory && !is_attached(host, it).unwrap_or(true);
    let unseen = || Vec::from_iter(programs.places(host).into_iter().filter(is_unseen));
    match programs.table.shared(memory).filter(|_| !unseen().is_empty()) {
        Some(record) => programs.inject(
            pid,
            host,
            || (),
            |thread| programs.attach_places(thread, &record, &unseen()),
        ),
        None => Ok(()),
    }
}

/// Whether a move or a debugger traces a task.
pub(super) fn is_traced(host: i32) -> bool {
    ProcDir::process(host)
        .status()
        .is_ok_and(|it| other_tracer(&it).is_some())
}
