//! Makes a process submit AIO requests that complete at once, and removes their results again.
//!
//! A dummy polls an eventfd that is ready. Its result is known by the address of its request, which is in the arena. Its
//! data is the index at which the ring's head must be in the end. So the ring itself tells the next daemon what to undo.
//! The process makes each change in one script, which runs to its end even if the daemon dies.

use super::Target;
use super::ring::{EVENT_BYTES, Event, Ring};
use crate::error::CaptureError;
use dunlin_sys::nr;
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::script::{Call, Script};
use std::io;

const EINVAL: i64 = -22;
/// The most dummies of one call.
const BATCH: u32 = 4096;
/// A mask of this size has all CPUs that Linux supports.
const MASK_BYTES: usize = 1024;
/// The most scripts of one turn of a ring. A ring that was nearly full advances by a few slots in each.
const MAX_ROUNDS: u32 = 10_000;

/// Submits dummies to one ring.
pub struct Submitter<'a> {
    target: Target<'a>,
    ring: Ring<'a>,
    cpus: u32,
    /// The number that the eventfd gets.
    descriptor: u32,
}

impl<'a> Submitter<'a> {
    pub fn new(target: Target<'a>, ring: Ring<'a>) -> io::Result<Submitter<'a>> {
        let open = ProcDir::process(target.host).numbers("fd")?;
        let descriptor = (0..).zip(&open).take_while(|(number, open)| number == *open).count();
        Ok(Submitter {
            target,
            ring,
            cpus: possible_cpus()?,
            descriptor: descriptor as u32,
        })
    }

    /// The number of CPUs for which the kernel keeps free slots.
    pub fn cpus(&self) -> u32 {
        self.cpus
    }

    /// Takes all free slots. Each CPU has some of its own. Returns whether the process has a context for this ring.
    pub fn fill(&self, head: u32) -> Result<bool, CaptureError> {
        let mut script = Script::new(&self.target.foothold.arena);
        let calls = self.add_dummies(&mut script, 0..self.cpus, self.ring.slots(), head);
        let answers = script.run(self.target.thread)?;
        Ok(calls.into_iter().all(|call| answers.of(call) != EINVAL))
    }

    /// Removes the results of all dummies. The other results are at their old places afterwards.
    pub fn remove(&self) -> Result<(), CaptureError> {
        match self.ring.unread()?.1.iter().find(|event| self.is_dummy(event)) {
            Some(dummy) => self.turn_to(word(dummy, 0) as u32 % self.ring.slots()),
            None => Ok(()),
        }
    }

    /// Removes the results of dummies, and submits more until the head is at this index. The tail only goes forwards.
    pub fn turn_to(&self, goal: u32) -> Result<(), CaptureError> {
        let mut cpu = 0;
        for _ in 0..MAX_ROUNDS {
            let (head, mut events) = self.ring.unread()?;
            let unread = events.len();
            events.retain(|event| !self.is_dummy(event));
            let dummies = (unread - events.len()) as u32;
            if dummies == 0 && head == goal {
                return Ok(());
            }
            let head = (head + dummies) % self.ring.slots();
            let mut script = Script::new(&self.target.foothold.arena);
            self.add_write(&mut script, head, &events);
            let calls = self.add_dummies(&mut script, cpu..cpu + 1, self.ring.distance(head, goal), goal);
            let answers = script.run(self.target.thread)?;
            if calls.into_iter().all(|call| answers.of(call) <= 0) {
                cpu = (cpu + 1) % self.cpus;
            }
        }
        Err(failed("the ring does not reach its position"))
    }

    /// Adds these results to an empty ring.
    pub fn add_results(&self, events: &[Event]) -> Result<(), CaptureError> {
        let head = self.ring.head()?;
        for cpu in 0..=self.cpus {
            let missing = (events.len() as u32).saturating_sub(self.ring.unread_count()?);
            let mut script = Script::new(&self.target.foothold.arena);
            if missing == 0 {
                self.add_write(&mut script, head, events);
                script.run(self.target.thread)?;
                return Ok(());
            }
            self.add_dummies(&mut script, cpu..cpu + 1, missing, head);
            script.run(self.target.thread)?;
        }
        Err(failed("the ring has no room for its results"))
    }

    fn is_dummy(&self, event: &Event) -> bool {
        let (start, end) = self.target.foothold.range();
        (start..end).contains(&word(event, 1))
    }

    /// Adds calls that submit up to `count` dummies on each of these CPUs, and returns them.
    fn add_dummies(&self, script: &mut Script<'_>, cpus: std::ops::Range<u32>, count: u32, goal: u32) -> Vec<Call> {
        const IOCB_CMD_POLL: u64 = 5;
        const POLLIN: u64 = 1;
        let mut calls = Vec::new();
        if count == 0 {
            return calls;
        }
        let command = IOCB_CMD_POLL | u64::from(self.descriptor) << 32;
        let request = script.bytes(&bytes_of(&[u64::from(goal), 0, command, POLLIN, 0, 0, 0, 0]));
        let list = script.bytes(&bytes_of(&vec![request.address; count.min(BATCH) as usize]));
        let own = script.bytes(&[0; MASK_BYTES]).address;
        script.call("sched_getaffinity", nr::SCHED_GETAFFINITY, &[0, MASK_BYTES as u64, own]);
        script.call("eventfd2", nr::EVENTFD2, &[1, 0]);
        for cpu in cpus {
            let mut mask = vec![0; cpu as usize / 64 + 1];
            mask[cpu as usize / 64] = 1 << (cpu % 64);
            let (length, mask) = (mask.len() as u64 * 8, script.bytes(&bytes_of(&mask)));
            script.attempt("sched_setaffinity", nr::SCHED_SETAFFINITY, &[0, length, mask.address]);
            for done in (0..count).step_by(BATCH as usize) {
                let batch = u64::from(BATCH.min(count - done));
                calls.push(script.attempt("io_submit", nr::IO_SUBMIT, &[self.ring.address, batch, list.address]));
            }
        }
        script.attempt("sched_setaffinity", nr::SCHED_SETAFFINITY, &[0, MASK_BYTES as u64, own]);
        script.attempt("close", nr::CLOSE, &[u64::from(self.descriptor)]);
        calls
    }

    /// Adds a call that sets the head, and writes results from there on.
    fn add_write(&self, script: &mut Script<'_>, head: u32, events: &[Event]) {
        let bytes = [events.as_flattened(), &head.to_le_bytes()].concat();
        let [(first, before), (second, after)] = self.ring.parts(head, events.len() * EVENT_BYTES);
        let from = script.bytes(&bytes).address;
        let from = script.bytes(&bytes_of(&[from, bytes.len() as u64]));
        let to = [first, before as u64, second, after as u64, self.ring.head_address(), 4];
        let to = script.bytes(&bytes_of(&to));
        let own = ProcDir::process(self.target.host)
            .status()
            .map_or(self.target.pid.0, |it| it.own_pid());
        let arguments = [own as u64, from.address, 1, to.address, 3, 0];
        script.call("process_vm_writev", nr::PROCESS_VM_WRITEV, &arguments);
    }
}

fn word(event: &Event, index: usize) -> u64 {
    u64::from_le_bytes(event.as_chunks().0[index])
}

fn bytes_of(words: &[u64]) -> Vec<u8> {
    words.iter().flat_map(|word| word.to_le_bytes()).collect()
}

fn failed(why: &'static str) -> CaptureError {
    CaptureError::Kernel {
        what: "an AIO context",
        source: why.into(),
    }
}

/// The file has a range such as `0-7`. On x86, the numbers of possible CPUs have no gaps.
fn possible_cpus() -> io::Result<u32> {
    let text = std::fs::read_to_string("/sys/devices/system/cpu/possible").map_err(io::Error::other)?;
    let last = text
        .trim()
        .rsplit(['-', ','])
        .next()
        .and_then(|last| last.parse::<u32>().ok());
    last.map(|last| last + 1)
        .ok_or_else(|| io::Error::other(format!("{text:?} is no list of CPUs")))
}
