//! A *rooted* pipe has its name in the file root. The daemons join its pipe in each view with the one at home, so its users
//! can part. See docs/design/named-pipes.md.

use super::Fifo;
use crate::descriptors::Look;
use crate::descriptors::kind::Making;
use crate::files::FileRef;
use dunlin_proto::ids::Pid;
use rustix::fs::OFlags;
use std::io;

/// A reader at home that would get no more bytes from the moving processes. A view keeps them for its own readers.
pub(super) fn starved_reader(look: &Look<'_>, file: (u64, u64)) -> Option<Pid> {
    look.around
        .reader(file)
        .filter(|_| look.around.moving_access(file) == (true, true))
}

/// Whether the content stays at home, from where the readers fetch it. It must go along with a reader that also writes, because
/// the later bytes of that process would overtake it.
pub(super) fn content_stays(look: &Look<'_>, file: (u64, u64)) -> bool {
    look.around.files.view().is_none() && look.around.moving_access(file) != (true, true)
}

/// Ends what is under way, in the freeze. The error says why the process cannot leave now.
pub(super) fn settle(look: &Look<'_>, file: (u64, u64)) -> io::Result<Result<(), &'static str>> {
    Ok(
        if look.glimpse.info.flags & OFlags::DIRECT.bits() != 0 || look.around.has_packet_writer(file.0, file.1) {
            Err("a named pipe of packets (O_DIRECT) cannot be relayed")
        } else if look.around.files.view().is_some() {
            look.around.relays().settle_fifo(file)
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

    /// The bytes that a move carries for such a pipe. Other nodes could get them from either copy, so both daemons must
    /// withhold them until the decision.
    pub fn carried(&self) -> Option<&[u8]> {
        let bytes = &self.state.as_ref().filter(|_| self.is_rooted())?.contents.bytes;
        Some(&bytes[..]).filter(|bytes| !bytes.is_empty())
    }
}
