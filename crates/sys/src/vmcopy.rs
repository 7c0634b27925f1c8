//! Copies bytes out of another process's memory and into it.
//!
//! There are two ways. `/proc/PID/mem` outlives the task, and pins no page. process_vm_readv(2) copies the bytes once
//! instead of twice, but needs a living task. A read that stopped early returns how far it came.
//!
//! Both obey the protection of mappings, with one exception: the file of a task overrides it for the very thread that traces
//! this task (CONFIG_PROC_MEM_FORCE_PTRACE). Other kernels override it for everybody, but no caller may rely on that. EIO
//! means that a page is protected, unmapped or still on another node. It never means that the process is gone.

mod strictness;

use crate::ptrace::{BRIEF_TRACER, Options, Running, as_tracer};
use crate::{Errno, check};
use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::FileExt;

/// Opens `/proc/PID/mem` for reading. It stays valid after the task's death while another process shares the memory.
pub fn open_mem(pid: i32) -> io::Result<File> {
    File::open(format!("/proc/{pid}/mem"))
}

/// Opens `/proc/PID/mem` for reading and writing.
pub fn open_mem_writable(pid: i32) -> io::Result<File> {
    OpenOptions::new()
        .read(true)
        .write(true)
        .open(format!("/proc/{pid}/mem"))
}

/// Opens `/proc/PID/pagemap`.
pub fn open_pagemap(pid: i32) -> io::Result<File> {
    File::open(format!("/proc/{pid}/pagemap"))
}

/// Fills `into` with the memory at `address`. Fails if not all of it can be read.
pub fn read(mem: &File, address: u64, into: &mut [u8]) -> io::Result<()> {
    if cfg!(debug_assertions) {
        strictness::enforce(mem, address, into.len(), strictness::READ)?;
    }
    mem.read_exact_at(into, address)
}

/// Writes `bytes` at `address`. Fails if not all of them can be written.
pub fn write(mem: &File, address: u64, bytes: &[u8]) -> io::Result<()> {
    if cfg!(debug_assertions) {
        strictness::enforce(mem, address, bytes.len(), strictness::WRITE)?;
    }
    mem.write_all_at(bytes, address)
}

/// Lets `access` override protections, for a caller that does not trace `task`. `access` must use the file of that very task,
/// and is repeated by a tracer if it fails with EIO. The task does not stop for that.
///
/// # Errors
///
/// Among others if the tracer is needed, and the task has one already.
pub fn overriding<T: Send>(task: i32, mut access: impl FnMut() -> io::Result<T> + Send) -> io::Result<T> {
    match access() {
        Err(error) if error.raw_os_error() == Some(libc::EIO) => as_tracer(BRIEF_TRACER, || {
            let _traced = Running::seize(task, Options::default())?;
            access()
        })?,
        done => done,
    }
}

/// Writes `bytes` at `address` if the process itself could. Returns how many were written.
pub fn store(pid: i32, address: u64, bytes: &[u8]) -> Result<usize, Errno> {
    let len = bytes.len();
    scatter(pid, &[Span { address, len }], bytes)
}

/// A range of another process's memory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Span {
    /// The first address.
    pub address: u64,
    /// The length in bytes.
    pub len: usize,
}

/// Writes `bytes` to the spans one after another, with one process_vm_writev. There may be 1,024 spans at most.
pub fn scatter(pid: i32, spans: &[Span], bytes: &[u8]) -> Result<usize, Errno> {
    let vector = |start: u64, iov_len| libc::iovec {
        iov_base: start as *mut libc::c_void,
        iov_len,
    };
    let local = vector(bytes.as_ptr() as u64, bytes.len());
    let remote = Vec::from_iter(spans.iter().map(|span| vector(span.address, span.len)));
    // SAFETY: the kernel only reads `bytes` and the vectors, and checks the remote addresses against the other process.
    check(unsafe {
        libc::syscall(
            libc::SYS_process_vm_writev,
            marked(pid),
            &local,
            1usize,
            remote.as_ptr(),
            remote.len(),
            0usize,
        )
    })
    .map(|n| n as usize)
}

/// How many spans one [`gather`] reads at most.
pub const MAX_SPANS: usize = 64;

/// Reads the spans one after another into `into`, with one process_vm_readv. Returns how many bytes were read before
/// the first that cannot be. `into` must have room for all of them.
pub fn gather(pid: i32, spans: &[Span], into: &mut [u8]) -> Result<usize, Errno> {
    let total: usize = spans.iter().map(|s| s.len).sum();
    assert!(spans.len() <= MAX_SPANS && total <= into.len(), "spans do not fit");
    let mut remote = [libc::iovec {
        iov_base: std::ptr::null_mut(),
        iov_len: 0,
    }; MAX_SPANS];
    for (slot, span) in remote.iter_mut().zip(spans) {
        *slot = libc::iovec {
            iov_base: span.address as *mut libc::c_void,
            iov_len: span.len,
        };
    }
    let local = libc::iovec {
        iov_base: into.as_mut_ptr().cast(),
        iov_len: total,
    };
    // SAFETY: the kernel writes at most `total` bytes into `into`, which is that long; remote addresses are checked
    // by the kernel against the other process's address space.
    let read = unsafe {
        libc::syscall(
            libc::SYS_process_vm_readv,
            marked(pid),
            &local,
            1usize,
            remote.as_ptr(),
            spans.len(),
            0usize,
        )
    };
    check(read).map(|n| n as usize)
}

/// Init would wait for itself if the filter notified its copies. They have no room for the cookie, so this stands in the upper
/// half of their PID, which the kernel ignores. It grants nothing.
pub const OWN_CALL: u32 = u32::from_be_bytes(*b"dunl");

fn marked(pid: i32) -> u64 {
    u64::from(OWN_CALL) << 32 | u64::from(pid as u32)
}
