//! Makes the calls by which programs map and detach segments.
//!
//! A new mapping of a segment must be attached before the program uses it. So the caller is stopped, and makes its call
//! under our control. The kernel still checks its rights. If this daemon dies meanwhile, the caller repeats the call.

use super::private::is_traced;
use super::{Programs, file_at};
use crate::PATIENCE;
use crate::records::{SegmentRecord, Stage};
use crate::table::FOR_CALL;
use dunlin_nest::Response;
use dunlin_process::error::CaptureError;
use dunlin_process::memory::shared::{Memory, Place};
use dunlin_process::tracee::injection::{ERESTARTNOINTR, Injection, refused};
use dunlin_process::tracee::shim;
use dunlin_sys::{PAGE, nr};
use dunlin_tasks::calls::Call;
use rustix::io::Errno;
use std::time::{Duration, Instant};

const MADV_DONTNEED_LOCKED: u64 = 24;
const MAP_POPULATE: u64 = 0x8000;
const MAP_SHARED: u64 = 1;

impl Programs {
    /// Answers mmap(2), shmat(2) or shmdt(2). `Ok` means that the call is answered, or that the kernel may carry it out.
    pub fn answer(&self, call: &Call, host: i32) -> Result<(), Errno> {
        let memory = match call.nr {
            nr::MMAP => file_at(host, call.number(4) as i32),
            nr::SHMAT => Some(Memory::SystemV(call.number(0) as i32)),
            nr::SHMDT => self.attached_at(host, call.number(0)).first().map(|place| place.memory),
            _ => None,
        };
        let Some(record) = memory.and_then(|memory| self.table.of_memory(memory)) else {
            return Ok(());
        };
        if call.nr == nr::SHMDT {
            return self.make_call(call, host, |thread| self.detach(thread, call.number(0)));
        }
        match self.table.pin(record.segment, FOR_CALL) {
            // It has the pages that open(2) has fetched.
            _ if !is_shared(call) && is_traced(host) => Ok(()),
            Some(Stage::Adopting | Stage::Joining | Stage::Shared) => {
                self.make_call(call, host, |thread| self.map(thread, call, &record))
            }
            // This replica is being dropped, and the program would see zeros.
            Some(Stage::Ending) if !self.engine.lacking(record.segment).is_empty() => Err(Errno::AGAIN),
            Some(Stage::Ending) | None => Ok(()),
        }
    }

    /// Stops the caller, and ends its call with the result of `work`. This waits while a move or a debugger traces it.
    fn make_call(
        &self,
        call: &Call,
        host: i32,
        work: impl Fn(&Injection<'_>) -> Result<i64, CaptureError> + Sync,
    ) -> Result<(), Errno> {
        let deadline = Instant::now() + PATIENCE;
        loop {
            let mut is_answered = false;
            let release = || {
                is_answered = true;
                call.respond(Response::Errno(ERESTARTNOINTR));
            };
            let done = self.inject(call.tid(), host, release, |thread| {
                if !thread.repeats(call.nr) {
                    return Ok(());
                }
                let result = work(thread);
                thread.finish_call(*result.as_ref().unwrap_or(&-i64::from(Errno::ACCESS.raw_os_error())));
                result.map(drop)
            });
            match done {
                Ok(()) => return Ok(()),
                // A move is waiting for the thread to stop.
                Err(_) if !is_answered && call.is_interrupted().map_err(|_| Errno::SRCH)? => {
                    call.respond(Response::Errno(ERESTARTNOINTR));
                    return Ok(());
                }
                Err(_) if !is_answered && Instant::now() < deadline => std::thread::sleep(Duration::from_millis(1)),
                Err(error) => {
                    tracing::warn!(tid = %call.tid(), %error, "a program cannot map memory that other nodes share");
                    return Err(Errno::ACCESS);
                }
            }
        }
    }

    /// Makes a call of mmap(2) or shmat(2), and attaches the new mapping. After an error, there is no such mapping.
    fn map(&self, thread: &Injection<'_>, call: &Call, record: &SegmentRecord) -> Result<i64, CaptureError> {
        if is_shared(call)
            && !shim::switch_on(thread)?
            && let Some(why) = shim::obstacle(thread.host)
        {
            return Err(refused(why));
        }
        // A thread that does not stop can make that take longer than the first pin lasts.
        if let Some(Stage::Ending) | None = self.table.pin(record.segment, FOR_CALL) {
            return Ok(-i64::from(Errno::AGAIN.raw_os_error()));
        }
        let (mut arguments, mut bytes): ([u64; 6], _) = (std::array::from_fn(|index| call.number(index)), record.bytes);
        if call.nr == nr::MMAP {
            (bytes, arguments[3]) = (arguments[1], arguments[3] & !MAP_POPULATE);
        }
        let result = thread.attempt(call.nr, &arguments)?;
        let Ok(start) = u64::try_from(result) else {
            return Ok(result);
        };
        let bytes = bytes.next_multiple_of(PAGE);
        let mut places = self.places(thread.host);
        places.retain(|place| place.memory == record.memory && place.is_shared == is_shared(call));
        places.retain(|place| place.start < start + bytes && start < place.end);
        if let Err(error) = self.attach_places(thread, record, &places) {
            thread.call(nr::MUNMAP, &[start, bytes])?;
            return Err(error);
        }
        // The kernel has filled the page table already if the memory is locked.
        thread.call(nr::MADVISE, &[start, bytes, MADV_DONTNEED_LOCKED])?;
        Ok(result)
    }

    fn detach(&self, thread: &Injection<'_>, address: u64) -> Result<i64, CaptureError> {
        for place in self.attached_at(thread.host, address) {
            thread.call(nr::MUNMAP, &[place.start, place.end - place.start])?;
        }
        Ok(0)
    }

    /// The mappings that shmdt(2) removes for this address.
    fn attached_at(&self, host: i32, address: u64) -> Vec<Place> {
        let mut places = self.places(host);
        places.retain(|place| {
            matches!(place.memory, Memory::SystemV(_)) && place.start.wrapping_sub(place.offset) == address
        });
        places
    }
}

fn is_shared(call: &Call) -> bool {
    call.nr != nr::MMAP || call.number(3) & MAP_SHARED != 0
}
