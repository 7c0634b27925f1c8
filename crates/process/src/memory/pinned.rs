//! Finds the reads that write to pinned pages. Such a write takes no page fault, so the tracking of writes misses it.
//!
//! The kernel also pins the buffer of an uncached read from dunlin's file services. But they write the same bytes there
//! by process_vm_writev(2) before they answer, and that write is tracked. Only for io_submit(2) they may not know the buffer.

use dunlin_sys::procfs::ProcDir;
use dunlin_sys::procfs::fdinfo::FdInfo;
use dunlin_sys::{holders, nr};
use rustix::fs::OFlags;

/// Whether a description with these flags reads with O_DIRECT.
pub fn is_direct_reader(flags: u32) -> bool {
    OFlags::from_bits_retain(flags) & (OFlags::DIRECT | OFlags::WRONLY) == OFlags::DIRECT
}

/// Whether such a read may have begun before this call, and last beyond it.
pub fn may_be_filled(host: i32) -> bool {
    let process = &ProcDir::process(host);
    let is_direct = match holders::table(host) {
        Some(table) => table.iter().any(|it| is_direct_reader(it.flags)),
        None => infos(process).any(|(_, info)| FdInfo::parse(&info).is_ok_and(|it| is_direct_reader(it.flags))),
    };
    is_direct || may_submit(process) && has_fuse_file(process)
}

fn infos(process: &ProcDir) -> impl Iterator<Item = (i32, String)> {
    let open = process.numbers("fd").unwrap_or_default().into_iter();
    open.filter_map(move |number| Some((number, process.text(&format!("fdinfo/{number}")).ok()?)))
}

/// Whether a thread may be in io_submit(2). Without O_DIRECT, the read is over when that call returns.
fn may_submit(process: &ProcDir) -> bool {
    let number = nr::IO_SUBMIT.to_string();
    let is_suspect = |call: String| call.starts_with("running") || call.split(' ').next() == Some(&*number);
    let mut threads = process.threads().unwrap_or_default().into_iter();
    threads.any(|tid| process.text(&format!("task/{tid}/syscall")).is_ok_and(is_suspect))
        && text(process, "maps").contains(" /[aio]")
}

/// Whether a file may be one of FUSE. A mount is not listed if it is detached, or outside the process's root.
fn has_fuse_file(process: &ProcDir) -> bool {
    let mounts = text(process, "mountinfo");
    let others = mounts.lines().filter(|line| !line.contains(" - fuse"));
    let fields = Vec::from_iter(others.filter_map(|line| Some(format!("mnt_id:\t{}\n", line.split_once(' ')?.0))));
    let has_path = |number: i32| process.link(&format!("fd/{number}")).is_ok_and(|it| it.is_absolute());
    infos(process).any(|(number, info)| has_path(number) && !fields.iter().any(|field| info.contains(field)))
}

fn text(process: &ProcDir, name: &str) -> String {
    String::from_utf8_lossy(&process.bytes(name).unwrap_or_default()).into_owned()
}
