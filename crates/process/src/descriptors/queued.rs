//! Tells whether descriptors wait in unix sockets (SCM_RIGHTS).

use dunlin_sys::holders::{self, Descriptor};
use dunlin_sys::procfs::ProcDir;
use rustix::fs::FileType;

/// Whether descriptors wait in a socket of this process.
pub fn has_descriptors_in_flight(host: i32) -> bool {
    holders::descriptors(host).any(|descriptor| has_descriptors_queued(&descriptor))
}

pub(super) fn has_descriptors_queued(socket: &Descriptor) -> bool {
    let info = || ProcDir::process(socket.thread).text(&format!("fdinfo/{}", socket.number));
    socket.kind == FileType::Socket && info().is_ok_and(|text| dunlin_sys::socket::unix::has_descriptors(&text))
}
