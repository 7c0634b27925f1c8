//! Reads the kernel's memory (bpf/memory.bpf.c), for structures that are too long or too deep for a program of
//! [`fields`](super::fields).
//!
//! No lock of the kernel is taken. A bad address is an error, but memory that was freed meanwhile yields foreign bytes. So
//! the caller must prove that what it has read has not changed.

use super::fields::run_with;
use super::{Map, Object, load, object};
use crate::mutex::lock;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Mutex;

static OBJECT: Object = object!("memory");

const WINDOW_BYTES: usize = 4096;

pub(crate) struct KernelMemory {
    /// Has the result of the last program.
    window: Mutex<Map>,
    copy_bytes: OwnedFd,
    own_task: OwnedFd,
}

impl KernelMemory {
    /// Fails under `lockdown=confidentiality`.
    pub fn load() -> io::Result<KernelMemory> {
        const ARRAY: u32 = 2;
        const RAW_TRACEPOINT: u32 = 17;
        let window = Map::make([ARRAY, 4, WINDOW_BYTES as u32, 1, 0])?;
        let program = |name| load(name, RAW_TRACEPOINT, 0, &OBJECT.link(name, &[&window], &[]));
        Ok(KernelMemory {
            copy_bytes: program("copy_bytes")?,
            own_task: program("own_task")?,
            window: Mutex::new(window),
        })
    }

    /// The address of the calling thread's `task_struct`.
    pub fn own_task(&self) -> io::Result<u64> {
        Ok(number_in(&self.run(&self.own_task, 0, size_of::<u64>())?))
    }

    pub fn bytes(&self, address: u64, length: usize) -> io::Result<Vec<u8>> {
        let mut bytes = Vec::new();
        while bytes.len() < length {
            let next = address.wrapping_add(bytes.len() as u64);
            bytes.extend(self.run(&self.copy_bytes, next, WINDOW_BYTES.min(length - bytes.len()))?);
        }
        Ok(bytes)
    }

    /// The member of a structure at this offset, which is an unsigned number of the type `T`.
    pub fn number<T>(&self, structure: u64, offset: u64) -> io::Result<u64> {
        Ok(number_in(&self.bytes(structure.wrapping_add(offset), size_of::<T>())?))
    }

    pub fn pointer(&self, structure: u64, offset: u64) -> io::Result<u64> {
        self.number::<u64>(structure, offset)
    }

    fn run(&self, program: &OwnedFd, address: u64, length: usize) -> io::Result<Vec<u8>> {
        let window = lock(&self.window);
        if run_with(program.as_fd(), [address, length as u64, 0, 0])? != 0 {
            return Err(io::Error::other("a structure of the kernel cannot be read"));
        }
        let mut bytes = window.get(&0u32.to_ne_bytes())?.ok_or(io::ErrorKind::NotFound)?;
        bytes.truncate(length);
        bytes.shrink_to_fit();
        Ok(bytes)
    }
}

fn number_in(little_endian: &[u8]) -> u64 {
    let digits = little_endian.iter().rev();
    digits.fold(0, |number, byte| number << 8 | u64::from(*byte))
}
