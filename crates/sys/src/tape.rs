//! A log in shared memory that outlives its writer. Whoever else holds the memfd can read all of it after the writer's
//! death.
//!
//! The memfd has two halves, and one of them is the log. A single word says which half, and how long the log is. So a
//! writer that is killed leaves the log as it was before or after an append, never between.
//!
//! Before the halves lies the *landing*, a buffer for data that the kernel hands over only once. Its page is resident,
//! so SIGKILL does not interrupt the kernel's copying. What [`Tape::land`] has taken from the kernel is therefore in
//! the landing before anyone who waited for that read goes on.

use rustix::fd::{AsFd, BorrowedFd, OwnedFd};
use rustix::fs::{FallocateFlags, MemfdFlags, fallocate, fstat, ftruncate, memfd_create};
use rustix::mm::{MapFlags, ProtFlags, mlock, mmap, munmap};
use std::io;
use std::ptr::NonNull;
use std::sync::atomic::{AtomicU64, Ordering, compiler_fence};

const MAGIC: u64 = 0x6570_6174_6e6c_6e64;
const STATE_AT: usize = 8;
const BASE_AT: usize = 16;
const LANDING_AT: usize = 64;
/// How many bytes one read can put into the landing.
pub const LANDING_BYTES: usize = 512;
const HALVES_AT: usize = 4096;
/// The least address space of one half. Only what is written takes memory.
const HALF_BYTES: usize = 64 << 20;
/// Set in the state word if the second half is the log.
const SECOND: u64 = 1 << 63;

/// The log would not fit. It is unchanged.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the log is longer than its tape")]
pub struct TapeFull;

/// A log with its landing.
#[derive(Debug)]
pub struct Tape {
    memory: NonNull<u8>,
    memfd: OwnedFd,
    half_bytes: usize,
}

// SAFETY: the mapping belongs to the tape alone; moving it to another thread moves the only handle.
unsafe impl Send for Tape {}

impl Tape {
    /// An empty log in a new memfd.
    pub fn new() -> io::Result<Tape> {
        Tape::with_room(0)
    }

    /// Like [`Tape::new`], with room for this many more bytes.
    pub fn with_room(bytes: usize) -> io::Result<Tape> {
        let half_bytes = HALF_BYTES + bytes.next_multiple_of(HALVES_AT);
        let memfd = memfd_create("dunlin-tape", MemfdFlags::CLOEXEC)?;
        ftruncate(&memfd, (HALVES_AT + 2 * half_bytes) as u64)?;
        let tape = Tape::map(memfd, half_bytes)?;
        tape.word(0).store(MAGIC, Ordering::Relaxed);
        // Writing makes the page resident. With swap it stays resident only if it is locked, which may be forbidden.
        tape.write(LANDING_AT, &[0; LANDING_BYTES]);
        // SAFETY: the first page of this tape's own mapping.
        let _ = unsafe { mlock(tape.memory.as_ptr().cast(), HALVES_AT) };
        Ok(tape)
    }

    /// A log that another process has written.
    pub fn open(memfd: OwnedFd) -> io::Result<Tape> {
        let malformed = || io::Error::new(io::ErrorKind::InvalidData, "a descriptor that is no tape");
        let half_bytes = (fstat(&memfd)?.st_size as usize).saturating_sub(HALVES_AT) / 2;
        if half_bytes < HALF_BYTES {
            return Err(malformed());
        }
        let tape = Tape::map(memfd, half_bytes)?;
        let state = tape.state();
        if tape.word(0).load(Ordering::Relaxed) != MAGIC || (state & !SECOND) as usize > half_bytes {
            return Err(malformed());
        }
        Ok(tape)
    }

    fn map(memfd: OwnedFd, half_bytes: usize) -> io::Result<Tape> {
        let bytes = HALVES_AT + 2 * half_bytes;
        let protection = ProtFlags::READ | ProtFlags::WRITE;
        // SAFETY: a new mapping at an address of the kernel's choice.
        let memory = unsafe { mmap(std::ptr::null_mut(), bytes, protection, MapFlags::SHARED, &memfd, 0)? };
        let memory = NonNull::new(memory.cast()).ok_or(io::ErrorKind::OutOfMemory)?;
        Ok(Tape {
            memory,
            memfd,
            half_bytes,
        })
    }

    /// The length of the log in bytes.
    pub fn len(&self) -> usize {
        (self.state() & !SECOND) as usize
    }

    /// Whether the log has no bytes.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Adds bytes to the log.
    pub fn append(&mut self, bytes: &[u8]) -> Result<(), TapeFull> {
        let (state, len) = (self.state(), self.len());
        if len + bytes.len() > self.half_bytes {
            return Err(TapeFull);
        }
        self.write(self.half(state) + len, bytes);
        self.word(STATE_AT).store(state + bytes.len() as u64, Ordering::Release);
        Ok(())
    }

    /// Replaces the whole log.
    pub fn replace(&mut self, bytes: &[u8]) -> Result<(), TapeFull> {
        if bytes.len() > self.half_bytes {
            return Err(TapeFull);
        }
        let before = self.state();
        let after = (before ^ SECOND) & SECOND;
        self.write(self.half(after), bytes);
        self.word(STATE_AT).store(after | bytes.len() as u64, Ordering::Release);
        // The next replacement returns to the half of the last read, whose data would seem new again.
        self.word(BASE_AT).store(u64::MAX, Ordering::Release);
        let hole = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        // This only gives memory back, so a failure does no harm.
        let _ = fallocate(&self.memfd, hole, self.half(before) as u64, self.half_bytes as u64);
        Ok(())
    }

    /// Empties the log. Its memory stays resident, so the next appends cause no page faults.
    pub fn clear(&mut self) {
        self.word(STATE_AT).store(self.state() & SECOND, Ordering::Release);
    }

    /// Makes the memory for the next `bytes` of the log resident.
    pub fn reserve(&mut self, bytes: usize) {
        let zeros = vec![0; bytes.min(self.half_bytes - self.len())];
        self.write(self.half(self.state()) + self.len(), &zeros);
    }

    /// A copy of the whole log.
    pub fn log(&self) -> Vec<u8> {
        self.read(self.half(self.state()), self.len())
    }

    /// Reads from a descriptor into the landing and returns a copy. This overwrites the data of the previous read, with
    /// which the caller must be done.
    pub fn land(&mut self, from: impl AsFd) -> Result<Vec<u8>, rustix::io::Errno> {
        self.write(LANDING_AT, &[0; LANDING_BYTES]);
        compiler_fence(Ordering::SeqCst);
        self.word(BASE_AT).store(self.state(), Ordering::Release);
        compiler_fence(Ordering::SeqCst);
        // SAFETY: the landing lies inside this tape's own mapping, which `self` borrows mutably.
        let landing = unsafe { std::slice::from_raw_parts_mut(self.memory.as_ptr().add(LANDING_AT), LANDING_BYTES) };
        let read = rustix::io::read(from, &mut *landing)?;
        Ok(landing[..read].to_vec())
    }

    /// For the time after the writer's death: the landing (with zeros behind the data) and the length that the log had
    /// when the data was read. `None` if the log has been replaced since: then the writer was done with the landing.
    pub fn landed(&self) -> Option<(Vec<u8>, usize)> {
        let base = self.word(BASE_AT).load(Ordering::Acquire);
        let of_this_log = base & SECOND == self.state() & SECOND && (base & !SECOND) as usize <= self.len();
        of_this_log.then(|| (self.read(LANDING_AT, LANDING_BYTES), (base & !SECOND) as usize))
    }

    fn bytes(&self) -> usize {
        HALVES_AT + 2 * self.half_bytes
    }

    /// Where the log begins in this state.
    fn half(&self, state: u64) -> usize {
        HALVES_AT + if state & SECOND == 0 { 0 } else { self.half_bytes }
    }

    fn state(&self) -> u64 {
        self.word(STATE_AT).load(Ordering::Acquire)
    }

    fn word(&self, at: usize) -> &AtomicU64 {
        // SAFETY: an aligned word of the first page of the mapping, which lives as long as `self`.
        unsafe { AtomicU64::from_ptr(self.memory.as_ptr().add(at).cast()) }
    }

    fn write(&self, at: usize, bytes: &[u8]) {
        assert!(at + bytes.len() <= self.bytes(), "a write past the tape");
        // SAFETY: the range lies inside the mapping (asserted).
        unsafe { std::ptr::copy_nonoverlapping(bytes.as_ptr(), self.memory.as_ptr().add(at), bytes.len()) };
    }

    fn read(&self, at: usize, length: usize) -> Vec<u8> {
        assert!(at + length <= self.bytes(), "a read past the tape");
        let mut bytes = vec![0; length];
        // SAFETY: the range lies inside the mapping (asserted), and `bytes` is as long.
        unsafe { std::ptr::copy_nonoverlapping(self.memory.as_ptr().add(at), bytes.as_mut_ptr(), length) };
        bytes
    }
}

impl AsFd for Tape {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.memfd.as_fd()
    }
}

impl Drop for Tape {
    fn drop(&mut self) {
        // SAFETY: this mapping was made in `map` and nobody else has its address.
        let _ = unsafe { munmap(self.memory.as_ptr().cast(), self.bytes()) };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_second_tape_over_the_memfd_reads_log_and_landing() {
        let mut tape = Tape::new().unwrap();
        tape.append(b"one").unwrap();
        tape.append(b"two").unwrap();
        let (reader, writer) = rustix::pipe::pipe().unwrap();
        rustix::io::write(&writer, b"landed").unwrap();
        assert_eq!(tape.land(&reader).unwrap(), b"landed");
        tape.append(b"three").unwrap();
        let other = Tape::open(tape.as_fd().try_clone_to_owned().unwrap()).unwrap();
        assert_eq!(other.log(), b"onetwothree");
        let (landed, base) = other.landed().unwrap();
        assert_eq!((&landed[..7], base), (&b"landed\0"[..], 6));
        tape.replace(b"all").unwrap();
        assert_eq!((other.log(), other.landed()), (b"all".to_vec(), None));
        tape.replace(b"a longer one").unwrap();
        assert_eq!(other.landed(), None);
        tape.replace(b"all").unwrap();
        rustix::io::write(&writer, b"x").unwrap();
        tape.land(&reader).unwrap();
        tape.append(b"!").unwrap();
        let (landed, base) = other.landed().unwrap();
        assert_eq!((&landed[..3], base, other.len()), (&b"x\0\0"[..], 3, 4));
    }

    #[test]
    fn a_memfd_that_is_no_tape_is_refused() {
        let other = memfd_create("other", MemfdFlags::CLOEXEC).unwrap();
        assert!(Tape::open(other).is_err());
    }
}
