//! A *rooted* pipe has its name in the file root. The daemons join its pipe in each view with the one at home, so its users
//! can part. See docs/design/named-pipes.md.

use super::Fifo;
use crate::descriptors::Look;
use crate::descriptors::kind::Making;
use crate::files::FileRef;
use dunlin_proto::ids::Pid;
use rustix::fs::OFlags;
use rustix::io::ioctl_fionread;
use std::io;

/// A reader at home that would get no more bytes from the moving processes. A view keeps them for its own readers.
pub(super) fn starved_reader(look: &Look<'_>, file: (u64, u64)) -> Option<Pid> {
    look.around
        .reader(file)
        .filter(|_| look.around.moving_access(file) == (true, true))
}

/// Ends what is under way, in the freeze. The error says why the process cannot leave now.
pub(super) fn settle(look: &Look<'_>, file: (u64, u64)) -> io::Result<Result<(), &'static str>> {
    Ok(
        if look.glimpse.info.flags & OFlags::DIRECT.bits() != 0 || look.around.has_packet_writer(file.0, file.1) {
            Err("a named pipe of packets (O_DIRECT) cannot be relayed")
        } else if look.around.files.view().is_some() {
            look.around.relays().settle_fifo(file)
        } else if ioctl_fionread(look.handle()?)? > 0 && look.around.moving_access(file) == (true, true) {
            Err("bytes wait in the named pipe, and the program's own later bytes would overtake them")
        } else {
            Ok(())
        },
    )
}

impl Fifo {
    /// Whether it is such a pipe.
    pub fn is_rooted(&self) -> bool {
        self.file.as_ref().is_some_and(FileRef::is_of_root)
    }

    pub(super) fn goes_home(&self, making: &Making<'_, '_>) -> bool {
        self.is_rooted() && making.kit.files.view().is_none()
    }

    /// The pipe at home outlives an aborted move, which would double such bytes.
    pub(super) fn brings_bytes_home(&self, making: &Making<'_, '_>) -> bool {
        self.goes_home(making) && self.state.as_ref().is_some_and(|it| !it.contents.bytes.is_empty())
    }
}
