//! Answers F_GETLK if the holder is on another node. The kernel would name the PID 0 or -1, and kill(2) of either hits others.
//!
//! Also refuses a lease that the processes of other nodes would not break. FUSE does not report F_SETLEASE.

use crate::roots::FileRoots;
use dunlin_files::control::{Fulfilled, IDENTIFY, Order, SHARES_OFFSET};
use dunlin_files::mount::handle_of;
use dunlin_files::wire::RangeLock;
use dunlin_nest::{Nest, Response};
use dunlin_process::files::{identify, proc_fd};
use dunlin_sys::description_locks::marks::Mark;
use dunlin_sys::description_locks::{Query, Range};
use dunlin_sys::fdcalls::ask_words;
use dunlin_sys::leases;
use dunlin_sys::seccomp::Answerer;
use dunlin_tasks::calls::{Call, Handler};
use dunlin_tasks::processes::NamespaceKind;
use rustix::fs::{Mode, OFlags, fcntl_getfl, openat};
use rustix::io::Errno;
use std::io;
use std::os::fd::AsFd;
use std::sync::Arc;

/// Init passes such calls on only while this handler exists.
pub fn handler(nest: &Nest, roots: &Arc<FileRoots>) -> io::Result<Handler> {
    let proc = openat(nest.root(), "proc", OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?;
    let part = Arc::new((roots.clone(), Mark::Daemon.set(proc.as_fd())?));
    Ok(Handler::of(Answerer::Locks, &part, |part, call| {
        let roots = part.0.clone();
        call.answer_by(Response::Continue, move |call| {
            let response = match leases::is_asked_by(call.number(1), call.number(2)) {
                true => refuse_lease(&roots, call),
                false => answer(&roots, call),
            };
            response.unwrap_or(Response::Continue)
        });
    }))
}

/// EINVAL is the error of a file system without leases.
fn refuse_lease(roots: &Arc<FileRoots>, call: &Call) -> Option<Response> {
    let file = call.descriptor(0).ok()?;
    let (device, _) = identify(proc_fd(&file))?;
    roots.served_devices().iter().find(|it| it.1 == device)?;
    // The view passes on the lease of a description that has stayed on its node. A move sets that on a blank handle.
    let [_, opening, bits] = ask_words(file.as_fd(), IDENTIFY).ok()?;
    (opening != 0 && bits & SHARES_OFFSET == 0).then_some(Response::Errno(Errno::INVAL.raw_os_error()))
}

/// `None` leaves the call to the kernel.
fn answer(roots: &Arc<FileRoots>, call: &Call) -> Option<Response> {
    const F_OFD_GETLK: u32 = 36;
    /// No record lock counts as the caller's own.
    const NO_PROCESS: i32 = -1;
    // An inner namespace is on one node, and Linux gives the PID 0 for a holder outside it.
    let sees_holder = call.is_in_nests(NamespaceKind::Pid).ok()?;
    let (mut query, address) = (Query::default(), call.number(2));
    call.read(address, &mut query.0).ok()?;
    let process = match call.number(1) as u32 {
        F_OFD_GETLK if query.has_pid() => return None,
        F_OFD_GETLK => NO_PROCESS,
        _ => call.status().ok()?.tgid,
    };
    let file = call.descriptor(0).ok()?;
    fcntl_getfl(&file).ok().filter(|it| !it.contains(OFlags::PATH))?;
    let Range { write, start, length } = query.range(file.as_fd())?;
    let (wanted, (device, inode)) = (RangeLock { write, start, length }, identify(proc_fd(&file))?);
    let order = match roots.served_devices().into_iter().find(|it| it.1 == device) {
        Some((set, _)) => Order::TestLock(set, (inode, handle_of(file.as_fd()).ok()?), process, wanted),
        None => Order::TestOwnLock((device, inode), wanted),
    };
    let (Fulfilled::Holder(found), _) = roots.link().ok()?.ask(&order, None).ok()? else {
        return None;
    };
    let found = found.map(|(lock, pid)| (lock, if sees_holder { pid } else { pid.min(0) }));
    query.answer(found.map(|(RangeLock { write, start, length }, pid)| (Range { write, start, length }, pid)));
    call.write(address, &query.0).ok().map(|()| Response::Value(0))
}
