//! Carries sync(2) and syncfs(2) to the disks behind views and volumes. The kernel then makes the call for this node.

use crate::roots::FileRoots;
use dunlin_files::control::Order;
use dunlin_nest::Response;
use dunlin_process::files::identify;
use dunlin_sys::nr;
use dunlin_sys::procfs::{ProcDir, mounts};
use dunlin_sys::seccomp::Answerer;
use dunlin_tasks::calls::{Call, Handler, fail};
use rustix::io::Errno;
use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;

/// The handler of both calls.
pub fn handler(roots: &Arc<FileRoots>) -> Handler {
    Handler::of(Answerer::Syncs, roots, |roots, call| {
        let roots = roots.clone();
        // sync(2) cannot fail.
        let can_fail = call.nr == nr::SYNCFS;
        let failed = move |errno| if can_fail { fail(errno) } else { Response::Continue };
        call.answer_by(failed(Errno::IO), move |call| match sync(&roots, call) {
            Ok(()) => Response::Continue,
            Err(error) => failed(dunlin_files::errno(error)),
        });
    })
}

fn sync(roots: &Arc<FileRoots>, call: &Call) -> io::Result<()> {
    let thread = call.host()?;
    let caller = ProcDir::process(thread);
    let (devices, node): (BTreeSet<u64>, _) = if call.nr == nr::SYNCFS {
        let (device, node) = identify(caller.path(&format!("fd/{}", call.number(0) as i32))).unzip();
        (device.into_iter().collect(), node)
    } else {
        // After chroot(2), the list may lack the mount of the root directory.
        let (list, root) = (caller.bytes("mountinfo")?, identify(caller.path("root")));
        let all = mounts::parse(&list)
            .map(|it| it.device)
            .chain(root.map(|it| it.0))
            .collect();
        (all, None)
    };
    let served = roots.served_devices().into_iter().filter(|it| devices.contains(&it.1));
    let mut result = Ok(());
    for set in BTreeSet::from_iter(served.map(|it| it.0)) {
        call.check_waiting()?;
        let order = Order::Sync(set, node, thread as u32);
        result = result.and(roots.link()?.tell_patiently(&order, || call.check_waiting()));
    }
    result
}
