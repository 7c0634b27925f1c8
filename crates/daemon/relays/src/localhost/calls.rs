//! Which sessions have called which local servers. Init keeps the kernel's record, so it goes on without a daemon.

use crate::Relays;
use dunlin_nest::{Nest, Record};
use dunlin_sys::localhost::{CallRecord, LocalCall};
use dunlin_sys::procfs::ProcDir;
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::time::Duration;

/// For so long, a program counts as the caller of a server.
const RECENT: Duration = Duration::from_secs(3600);

/// It has the descriptors of [`CallRecord::begin`].
#[derive(Debug, Serialize, Deserialize)]
struct KeptCalls {}

impl Record for KeptCalls {
    const KIND: &'static str = "local-calls";
    const VERSION: u16 = 1;
}

pub(super) fn open(nest: &Nest) -> Option<CallRecord> {
    let (shelf, cgroup) = (nest.shelf::<KeptCalls>(), nest.cgroup()?);
    let begin = || {
        let namespace = ProcDir::process(nest.init_pid()).path("ns/pid").metadata()?.ino();
        let fds = CallRecord::begin(File::open(cgroup)?.as_fd(), namespace as u32)?;
        shelf.keep(0, &KeptCalls {}, &Vec::from_iter(fds.iter().map(AsFd::as_fd)))?;
        Ok(fds)
    };
    let fds = shelf.get(0).and_then(|kept| kept.map_or_else(begin, |it| Ok(it.fds)));
    fds.and_then(|fds| CallRecord::of(fds.into_iter().next().ok_or(io::ErrorKind::InvalidData)?))
        .inspect_err(|error| tracing::warn!(%error, "moves will not know which programs call a local server"))
        .ok()
}

impl Relays {
    /// The recent calls of programs here to 127.0.0.1, ::1 and unix sockets.
    pub fn local_calls(&self) -> io::Result<Vec<LocalCall>> {
        self.localhost
            .calls
            .as_ref()
            .map_or(Ok(Vec::new()), |it| it.since(RECENT))
    }
}
