//! Makes a kernel that always overrides protections look like one that does so only for a tracer.
//!
//! The development build asks this before each access, so that every test fails on any kernel if it relies on the override.
//! The rule is that of `proc_mem_foll_force` in the kernel's fs/proc/base.c. Before Linux 6.11, everything passes.

use crate::check;
use crate::procfs::ProcDir;
use linux_raw_sys::general::{PROCFS_IOCTL_MAGIC, procmap_query, procmap_query_flags};
use rustix::ioctl::opcode;
use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;

const PROCMAP_QUERY: u32 = opcode::read_write::<procmap_query>(PROCFS_IOCTL_MAGIC, 17);

/// What a mapping must permit.
pub(super) const READ: u64 = procmap_query_flags::PROCMAP_QUERY_VMA_READABLE as u64;
pub(super) const WRITE: u64 = procmap_query_flags::PROCMAP_QUERY_VMA_WRITABLE as u64;

/// Fails as the kernel would, if a mapping lacks the `permission` and the calling thread does not trace the task of `mem`.
pub(super) fn enforce(mem: &File, address: u64, bytes: usize, permission: u64) -> io::Result<()> {
    let Some(task) = task_of(mem) else { return Ok(()) };
    let Ok(maps) = File::open(task.path("maps")) else {
        return Ok(());
    };
    let end = address.saturating_add(bytes as u64);
    let mut at = address;
    while at < end
        && let Some(mapping) = mapping_at(&maps, at)
    {
        if mapping.vma_flags & permission == 0 && !is_traced_by_caller(&task) {
            return Err(rustix::io::Errno::IO.into());
        }
        at = mapping.vma_end;
    }
    Ok(())
}

/// `None` for a file of another kind, and for a task that has ended.
fn task_of(mem: &File) -> Option<ProcDir> {
    let path = std::fs::read_link(format!("/proc/self/fd/{}", mem.as_raw_fd())).ok()?;
    let directory = path.to_str()?.strip_prefix("/proc/")?.strip_suffix("/mem")?;
    let tid = directory.rsplit('/').next()?.parse().ok()?;
    Some(ProcDir::process(tid))
}

fn is_traced_by_caller(task: &ProcDir) -> bool {
    let caller = rustix::thread::gettid().as_raw_nonzero().get();
    task.status().is_ok_and(|status| status.tracer == caller)
}

fn mapping_at(maps: &File, address: u64) -> Option<procmap_query> {
    let mut query = procmap_query {
        size: size_of::<procmap_query>() as u64,
        query_addr: address,
        // SAFETY: the structure has only integers.
        ..unsafe { std::mem::zeroed() }
    };
    // SAFETY: the kernel writes `size` bytes of the query, and follows none of its addresses, which are null.
    let answer = unsafe { libc::ioctl(maps.as_raw_fd(), PROCMAP_QUERY.into(), &raw mut query) };
    check(answer.into()).ok().map(|_| query)
}
