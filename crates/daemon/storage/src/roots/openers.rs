//! Ends the wait of a program that opens a file of this node which another node has mapped. See docs/design/files.md.
//!
//! The program gets a descriptor of a view of this node's own files. So it takes turns with the others.

use super::FileRoots;
use dunlin_files::control::{FileSet, Order};
use dunlin_files::local::awaited_call;
use dunlin_peers::timers;
use dunlin_process::error::CaptureError;
use dunlin_process::files::{proc_fd, reopen};
use dunlin_process::namespaces::has_own_users;
use dunlin_process::tracee::injection::Injection;
use dunlin_process::tracee::pause::Pause;
use dunlin_proto::ids::Pid;
use dunlin_sys::nr::{self, open_flags};
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::ptrace;
use dunlin_sys::rights::Rights;
use dunlin_tasks::processes::census;
use rustix::fs::{OFlags, ftruncate};
use rustix::io::Errno;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;

const F_SETFD: u64 = 2;
/// How long a program waits for a file of a volume.
const VOLUME_PATIENCE: std::time::Duration = std::time::Duration::from_secs(10);

impl FileRoots {
    fn is_in_volume(&self, file: &OwnedFd) -> bool {
        let path = std::fs::read_link(proc_fd(file)).unwrap_or_default();
        self.peers
            .members
            .table()
            .register
            .volumes
            .keys()
            .any(|top| path.starts_with(top))
    }

    /// `thread` is a TID on the machine. A process outside the nest goes on waiting, and so does one with a debugger.
    pub(super) fn open_for(self: &Arc<Self>, thread: i32) -> io::Result<()> {
        let (status, call) = (ProcDir::process(thread).status()?, awaited_call(thread));
        let flags = call.and_then(|(number, arguments)| open_flags(number, arguments));
        let is_program = census::all(&self.nest).iter().any(|it| it.0 == status.tgid);
        let Some(flags) = flags.filter(|_| is_program).map(OFlags::from_bits_retain) else {
            return Ok(());
        };
        let (link, own) = (self.link()?, self.peers.own());
        let file = link.reclaim(&Order::AwaitedFile(thread))?;
        if self.is_in_volume(&file) {
            // Its programs get no view on its owner. Most mappings of other nodes are those of short commands.
            if !timers::wait_until(VOLUME_PATIENCE, VOLUME_PATIENCE / 100, || awaited_call(thread) != call) {
                let path = std::fs::read_link(proc_fd(&file))?;
                tracing::warn!(
                    ?path,
                    "an open(2) fails, because a program on another node has mapped that file of a volume"
                );
                link.tell(&Order::DenyOpen(thread), None)?;
            }
            return Ok(());
        }
        let number = link.lend(&Order::LendNode(FileSet::Root(own)), file.as_fd())?;
        let path = std::fs::read_link(proc_fd(&file))?
            .into_os_string()
            .into_encoded_bytes();
        let found = self.view_of(own)?.mounted.find(&link, number, &path)?;
        // The kernel has checked the program's right before it has held the call up. Writes are made with these rights.
        let opened = rights_of(thread)?.lend(|| reopen(&found, flags - OFlags::LARGEFILE))??;
        let give = || {
            let mut is_denied = false;
            // It may have gone on, and wait for another file by now.
            let deny = || is_denied = awaited_call(thread) == call && link.tell(&Order::DenyOpen(thread), None).is_ok();
            let pause = Pause::begin_with(thread, deny)?;
            if !is_denied {
                return Ok(pause.end()?);
            }
            Injection::run(pause, Pid(status.nest_pid()), &self.installer, |thread| {
                let result = install(thread, opened, flags);
                thread.finish_call(*result.as_ref().unwrap_or(&-i64::from(Errno::IO.raw_os_error())));
                result.map(drop)
            })
        };
        ptrace::as_tracer(ptrace::BRIEF_TRACER, give)?.map_err(io::Error::other)
    }
}

fn install(thread: &Injection<'_>, opened: OwnedFd, flags: OFlags) -> Result<i64, CaptureError> {
    if flags.contains(OFlags::TRUNC) {
        ftruncate(&opened, 0).map_err(io::Error::from)?;
    }
    let number = thread.install(opened)?;
    if !flags.contains(OFlags::CLOEXEC) {
        thread.call(nr::FCNTL, &[number, F_SETFD, 0])?;
    }
    Ok(number as i64)
}

fn rights_of(host: i32) -> io::Result<Rights> {
    let dir = ProcDir::process(host);
    let status = dir.status()?;
    Ok(Rights {
        user: status.uids[3],
        group: status.gids[3],
        groups: status.groups,
        // Those of a user namespace are none on the machine.
        capabilities: if has_own_users(&dir) { 0 } else { status.capabilities[2] },
    })
}
