//! What a FUSE server needs to go on with the connection of one that was killed. All of it has come with Linux 6.9.

use crate::check;
use fuser::{FileAttr, FileHandle, FopenFlags, Generation, ReplyCreate, ReplyOpen};
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::sync::Arc;
use std::time::Duration;

/// The kernel sets this bit in the number of a request that it [sends again](resend).
pub const RESENT: u64 = 1 << 63;

/// Has the kernel send again all requests that were read and not answered.
pub fn resend(device: BorrowedFd<'_>) -> io::Result<()> {
    const NOTIFY_RESEND: u64 = 7;
    // A `fuse_out_header` with its own length.
    let message = [16 | NOTIFY_RESEND << 32, 0].map(u64::to_ne_bytes).concat();
    Ok(rustix::io::write(device, &message).map(drop)?)
}

/// Makes the descriptor of a session lead to `device`. A session begins with FUSE_INIT, which the kernel sends only once.
/// So a later session must get that request from a socket.
pub fn switch<F: fuser::Filesystem>(session: &mut fuser::Session<F>, device: BorrowedFd<'_>) -> io::Result<()> {
    // SAFETY: numbers only. The session owns the descriptor that is replaced, and is borrowed exclusively.
    check(unsafe { libc::dup3(device.as_raw_fd(), session.as_fd().as_raw_fd(), libc::O_CLOEXEC) }.into())?;
    Ok(())
}

/// A file that the kernel has for passthrough. It belongs to the connection, so only a drop ends it, and no kill.
#[derive(Debug)]
pub struct Backing {
    device: Arc<OwnedFd>,
    id: u32,
}

impl Backing {
    /// Gives the kernel a file.
    pub fn new(device: Arc<OwnedFd>, file: BorrowedFd<'_>) -> io::Result<Backing> {
        fuser::BackingId::create_raw(&device, file).map(|id| Backing { device, id })
    }

    /// Takes over the file with this [id](Backing::id) from a server that has ended.
    pub fn inherit(device: Arc<OwnedFd>, id: u32) -> Backing {
        Backing { device, id }
    }

    /// The kernel's number for it.
    pub fn id(&self) -> u32 {
        self.id
    }

    /// Answers FUSE_OPEN.
    pub fn opened(&self, reply: ReplyOpen, handle: FileHandle, flags: FopenFlags) {
        // SAFETY: the id is open until `self` is dropped, and the wrapper is taken apart before it can close the id.
        let wrapper = unsafe { reply.wrap_backing(self.id) };
        reply.opened_passthrough(handle, flags, &wrapper);
        wrapper.into_raw();
    }

    /// Answers FUSE_CREATE. The kernel caches neither the name nor the attributes.
    pub fn created(&self, reply: ReplyCreate, attributes: &FileAttr, handle: FileHandle, flags: FopenFlags) {
        // SAFETY: as above.
        let wrapper = unsafe { reply.wrap_backing(self.id) };
        reply.created_passthrough(&Duration::ZERO, attributes, Generation(0), handle, flags, &wrapper);
        wrapper.into_raw();
    }
}

impl Drop for Backing {
    fn drop(&mut self) {
        // SAFETY: the kernel reads one number, which outlives the call.
        unsafe { libc::ioctl(self.device.as_raw_fd(), BACKING_CLOSE, &raw const self.id) };
    }
}

pub(crate) const BACKING_OPEN: libc::Ioctl = 0x4010_e501;
pub(crate) const BACKING_CLOSE: libc::Ioctl = 0x4004_e502;
