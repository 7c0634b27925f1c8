//! Moves contexts of Linux AIO (io_setup(2)).
//!
//! A context is a ring of results, mapped into the process. The address of the ring is the context's handle. The
//! destination makes a ring of the same size there, and gives it the same position and the same unread results.
//!
//! A request in flight cannot move, and the kernel lists none. But each request takes a slot of the ring. So the process
//! submits [`dummies`] until the kernel refuses one: if the ring is full then, nothing is in flight.

mod dummies;
mod ring;

use crate::error::{CaptureError, During, RestoreError};
use crate::obstacle;
use crate::space::{Mapping, MappingKind};
use dummies::Submitter;
use dunlin_proto::control::Obstacle;
use dunlin_proto::ids::Pid;
use dunlin_sys::foothold::Foothold;
use dunlin_sys::procfs::{ProcDir, maps};
use dunlin_sys::ptrace::Stopped;
use dunlin_sys::script::Script;
use dunlin_sys::{PAGE, nr};
use ring::{EVENT_BYTES, Ring};
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::io;
use std::time::{Duration, Instant};

/// The name of a ring in /proc/PID/maps.
const NAME: &[u8] = b"/[aio] (deleted)";
/// The results of a ring must fit into a script. This is a context for 32,000 requests.
const MAX_RING_BYTES: u64 = 2 << 20;
/// How long the freeze waits for requests in flight.
const COMPLETION_TIMEOUT: Duration = Duration::from_millis(50);

/// The state of a context without requests in flight.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AioContext {
    /// The address of the ring.
    pub address: u64,
    /// The index of the next result to read. Programs that read the ring themselves keep it in a register.
    pub head: u32,
    /// The unread results, each a `struct io_event`.
    pub events: Vec<u8>,
}

/// Whether the mapping is the ring of a context.
pub(crate) fn is(mapping: &maps::Mapping) -> bool {
    mapping.shared && mapping.name == NAME
}

/// The kind of a ring's mapping, or why it cannot move and a hint.
pub(crate) fn classify(
    dir: &ProcDir,
    mapping: &maps::Mapping,
) -> io::Result<Result<MappingKind, (&'static str, &'static str)>> {
    let memory = File::open(dir.path("mem"))?;
    let is_whole = mapping.offset == 0 && Ring::new(&memory, mapping.start, mapping.end).is_whole();
    Ok(if !is_whole || !mapping.read || !mapping.write {
        Err((
            "the program has changed the mapping of its AIO ring",
            "keep the process on this node",
        ))
    } else if mapping.length() > MAX_RING_BYTES {
        Err((
            "its AIO context has room for more than 32,000 requests",
            "configure a smaller queue depth",
        ))
    } else {
        Ok(MappingKind::AioRing)
    })
}

/// The mappings that are rings.
pub fn rings(mappings: &[Mapping]) -> impl Iterator<Item = &Mapping> {
    mappings.iter().filter(|m| m.kind == MappingKind::AioRing)
}

/// Whether a ring of this size is at the place of the mapping.
pub fn is_there(memory: &File, mapping: &Mapping) -> bool {
    Ring::new(memory, mapping.start, mapping.end).is_whole()
}

/// A stopped process that runs scripts. No thread of it may run the program, even if this daemon dies.
#[derive(Clone, Copy)]
pub struct Target<'a> {
    /// The PID in the nest.
    pub pid: Pid,

    /// The PID on this machine.
    pub host: i32,
    /// The thread that makes the calls.
    pub thread: &'a Stopped,
    /// Where it runs them.
    pub foothold: &'a Foothold,
    /// Its /proc/PID/mem.
    pub memory: &'a File,
}

/// Reads the state of a context. The ring is as before afterwards, but for requests that have completed meanwhile.
pub fn capture(target: Target<'_>, mapping: &Mapping) -> Result<AioContext, CaptureError> {
    let ring = Ring::new(target.memory, mapping.start, mapping.end);
    let submitter = Submitter::new(target, ring)?;
    let head = ring.head()?;
    let is_idle = submitter.fill(head).and_then(|is_own| match is_own {
        true => Ok(Some(becomes_full(ring, ring.usable_slots(submitter.cpus()))?)),
        false => Ok(None),
    });
    submitter.remove()?;
    let refusal = |why, hint| obstacle::mapping(target.pid, (mapping.start, mapping.end), NAME, why, hint);
    let obstacle = match is_idle? {
        Some(true) => {
            return Ok(AioContext {
                address: mapping.start,
                head,
                events: ring.unread()?.1.concat(),
            });
        }
        Some(false) => obstacle::passing(refusal(
            "an AIO request is in flight",
            "try again when it has completed; a request to poll may never complete",
        )),
        None => refusal(
            "the AIO ring is inherited by fork, and its context belongs to another process",
            "keep the process on this node",
        ),
    };
    Err(CaptureError::Obstacles(vec![obstacle]))
}

fn becomes_full(ring: Ring<'_>, slots: u32) -> io::Result<bool> {
    let deadline = Instant::now() + COMPLETION_TIMEOUT;
    while ring.unread_count()? != slots {
        if Instant::now() > deadline {
            return Ok(false);
        }
        std::thread::sleep(Duration::from_micros(100));
    }
    Ok(true)
}

/// Removes the dummies that a dead daemon has left in the rings of a process.
pub fn recover(target: Target<'_>) -> Result<(), CaptureError> {
    let all = maps::parse(&ProcDir::process(target.host).bytes("maps")?).map_err(io::Error::from)?;
    for mapping in all.iter().filter(|m| is(m) && m.length() <= MAX_RING_BYTES) {
        let ring = Ring::new(target.memory, mapping.start, mapping.end);
        if ring.is_whole() {
            Submitter::new(target, ring)?.remove()?;
        }
    }
    Ok(())
}

/// Makes an empty context whose ring is at the place of `mapping`. Nothing may be mapped there.
pub fn make(pid: Pid, host: i32, thread: &Stopped, foothold: &Foothold, mapping: &Mapping) -> Result<(), RestoreError> {
    /// MAP_PRIVATE, MAP_ANONYMOUS and MAP_FIXED_NOREPLACE.
    const RESERVE: u64 = 0x10_0022;
    const MREMAP_TO: u64 = 3;
    const WHAT: &str = "making an AIO context";
    let (start, length) = (mapping.start, mapping.end - mapping.start);
    let refuse = |why: String, hint| -> RestoreError {
        let obstacle: Obstacle = obstacle::mapping(pid, (mapping.start, mapping.end), NAME, why, hint);
        RestoreError::Obstacles(vec![obstacle])
    };
    let mut script = Script::new(&foothold.arena);
    // The kernel chooses the first place of the ring, which must not overlap the second.
    script.call("mmap", nr::MMAP, &[start, length, 0, RESERVE, u64::MAX, 0]);
    let handle = script.bytes(&[0; 8]);
    let made = script.attempt(
        "io_setup",
        nr::IO_SETUP,
        &[ring::requests_for(length / PAGE), handle.address],
    );
    let answers = script.run(thread).during(pid, WHAT)?;
    if answers.of(made) < 0 {
        let errno = dunlin_sys::Errno(-answers.of(made) as i32);
        return Err(refuse(
            format!("the destination gives out no further AIO context ({errno})"),
            "raise fs.aio-max-nr there",
        ));
    }
    let at = answers.bytes(handle).try_into().map_or(0, u64::from_le_bytes);
    let memory = File::open(ProcDir::process(host).path("mem")).during(pid, WHAT)?;
    // A ring has at least 8 slots for each possible CPU.
    if !Ring::new(&memory, at, at + length).is_whole() {
        return Err(refuse(
            "the destination has more CPUs, and its smallest AIO ring is larger than this one".into(),
            "configure a larger queue depth",
        ));
    }
    let mut script = Script::new(&foothold.arena);
    script.call("mremap", nr::MREMAP, &[at, length, length, MREMAP_TO, start]);
    script.run(thread).during(pid, WHAT).map(|_| ())
}

/// Gives a context that [`make`] has made its position and its unread results.
pub fn restore(target: Target<'_>, mappings: &[Mapping], context: &AioContext) -> Result<(), RestoreError> {
    let pid = target.pid;
    let mapping = rings(mappings).find(|m| m.start == context.address);
    let (events, rest) = context.events.as_chunks::<EVENT_BYTES>();
    let ring = mapping.map(|m| Ring::new(target.memory, m.start, m.end));
    let ring =
        ring.filter(|ring| context.head < ring.slots() && events.len() < ring.slots() as usize && rest.is_empty());
    let ring = ring.ok_or(RestoreError::Unsound {
        pid,
        why: "an AIO context that does not fit its ring",
    })?;
    let load = || -> Result<(), CaptureError> {
        let submitter = Submitter::new(target, ring)?;
        submitter.turn_to(context.head)?;
        submitter.add_results(events)
    };
    load().map_err(|error| match error {
        CaptureError::Gone => RestoreError::Died(pid),
        source => RestoreError::Kernel {
            pid,
            what: "loading an AIO context",
            source: source.into(),
        },
    })
}
