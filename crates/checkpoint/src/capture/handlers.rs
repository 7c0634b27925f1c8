//! Searches the stacks of a process for signal handlers that could not return on an unlike destination. See
//! [`frames`].

use super::Source;
use super::aim::lacks_features;
use dunlin_process::error::CaptureError;
use dunlin_process::image::ThreadImage;
use dunlin_process::machine::frames::{self, MAX_STACK_BYTES};
use dunlin_process::machine::origin::code_of;
use dunlin_process::machine::{Machine, vdso, xsave};
use dunlin_process::obstacle::{obstacle, passing};
use dunlin_process::space::Space;
use dunlin_proto::control::Obstacle;
use dunlin_proto::ids::Pid;
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::ptrace::registers::from_words;
use std::os::unix::fs::FileExt;

impl Source {
    /// Reports a sleeping thread that is in such a handler. The freeze looks at all threads.
    pub fn sleeps_in_handler(&self) -> Option<Obstacle> {
        let there = self.unlike.as_ref()?;
        self.tids.iter().find_map(|(host, tid)| {
            // The line ends with the stack pointer and the instruction pointer.
            let call = ProcDir::thread(self.host, *host).text("syscall").ok()?;
            let word = call.split_ascii_whitespace().nth_back(1);
            let sp = word.and_then(|word| u64::from_str_radix(word.strip_prefix("0x")?, 16).ok());
            // The first thread may not have fallen asleep again since its stop.
            let sp = sp.or((*host == self.host).then_some(self.first_sp))?;
            self.in_handler(there, &self.plan.image.space, *tid, sp)
        })
    }

    /// Reports a stopped thread that cannot go on at the destination. `space` is the address space, if it has changed.
    pub(super) fn unfit(
        &self,
        threads: &[ThreadImage],
        space: Option<&Space>,
    ) -> Result<Option<Obstacle>, CaptureError> {
        let Some(there) = &self.unlike else { return Ok(None) };
        if let (Some(space), Some(seen)) = (space, &self.plan.origin.cpu)
            && lacks_features(there)
            && code_of(space).any(|(hash, _)| !seen.code.contains(&hash))
        {
            return Err(CaptureError::Changed("it has loaded a library"));
        }
        let space = space.unwrap_or(&self.plan.image.space);
        for thread in threads {
            let Some(registers) = from_words(&thread.registers) else {
                continue;
            };
            if self.plan.origin.vdso.is_some() && self.is_in_vdso(registers.rip) {
                return Err(CaptureError::Changed("one of its threads has stayed in the vDSO"));
            }
            let found = self.in_handler(there, space, thread.tid, registers.rsp).map(passing);
            if let Some(found) = found.or_else(|| self.small_stack(there, thread)) {
                return Ok(Some(found));
            }
        }
        Ok(None)
    }

    /// Whether an address is in the kernel's vDSO, or in the one that the program knows.
    pub(super) fn is_in_vdso(&self, address: u64) -> bool {
        let kernel = self.vdso_code.into_iter();
        let mut ranges = kernel.chain(self.plan.origin.vdso.as_ref().map(vdso::Vdso::range));
        ranges.any(|(start, end)| (start..end).contains(&address))
    }

    fn in_handler(&self, there: &Machine, space: &Space, tid: Pid, sp: u64) -> Option<Obstacle> {
        // The thread's stack, and the one that it has left for its alternate stack.
        let mut next = Some(sp.saturating_sub(8));
        for _ in 0..2 {
            let sp = next.take()?;
            let stack = self.stack(space, sp);
            for frame in frames::find(&stack, sp) {
                let (kind, why) = if self.plan.origin.vdso.is_some() && self.is_in_vdso(frame.rip) {
                    ("kernel", "the vDSO, and the destination's kernel has another one")
                } else if !frame.fits(xsave::here(), &there.xsave) {
                    (
                        "cpu",
                        "code with vector registers, which the destination saves differently",
                    )
                } else {
                    next = next.or(frame.other_stack);
                    continue;
                };
                return Some(obstacle(
                    self.pid,
                    kind,
                    format_args!("thread {tid}"),
                    format!("it is in a signal handler that has interrupted {why}"),
                    "try again when the handler has returned",
                ));
            }
        }
        None
    }

    /// The stack above `sp`. It may go on in the next mapping, as after mlock(2) of a part.
    fn stack(&self, space: &Space, sp: u64) -> Vec<u8> {
        const PROT_WRITE: u32 = 2;
        let mut end = sp;
        for mapping in &space.mappings[space.mappings.partition_point(|m| m.end <= sp)..] {
            if mapping.start > end || mapping.protection & PROT_WRITE == 0 || end - sp >= MAX_STACK_BYTES {
                break;
            }
            end = mapping.end;
        }
        let mut stack = vec![0; (end - sp).min(MAX_STACK_BYTES) as usize];
        // A read ends before a guard page, and so does the stack.
        let read = self.memory.read_at(&mut stack, sp).unwrap_or(0);
        stack.truncate(read);
        stack
    }

    /// Reports an alternate signal stack that has room for a frame here, but not at the destination.
    fn small_stack(&self, there: &Machine, thread: &ThreadImage) -> Option<Obstacle> {
        /// The rest of a frame with its alignment, and a little for the handler.
        const BESIDE_AREA: usize = 1024;
        let [_, _, bytes] = thread.alt_stack;
        let has_room = |layout| bytes >= (xsave::length_in_frame(layout) + BESIDE_AREA) as u64;
        (has_room(xsave::here()) && !has_room(&there.xsave)).then(|| {
            obstacle(
                self.pid,
                "cpu",
                format_args!("thread {}", thread.tid),
                format!("its signal stack of {bytes} bytes is too small for the registers of the destination's CPU"),
                "start the program on that node, or give it a larger signal stack (sigaltstack)",
            )
        })
    }
}
