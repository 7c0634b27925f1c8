//! Sends and receives messages so that the outcome survives a SIGKILL of the caller.
//!
//! sendmmsg(2) and recvmmsg(2) store the length of a message in their argument. That argument lies in a file here, with the
//! bytes that are received. So the file tells whether the call was made.

use super::Credentials;
use super::control::{self, CONTROL_BYTES, Control};
use crate::errand::in_own_process;
use crate::{Errno, PAGE, PAGE_BYTES, check};
use rustix::mm::{Advice, MapFlags, ProtFlags, madvise, mmap, munmap};
use std::cell::Cell;
use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd, OwnedFd};
use std::sync::atomic::{Ordering::SeqCst, compiler_fence};

/// No message is that long, because the kernel needs most of it in one allocation of at most 4 MiB.
const SLOT_BYTES: usize = 5 << 20;
const ADDRESS_BYTES: usize = size_of::<libc::sockaddr_un>();
const FAMILY_BYTES: usize = size_of::<libc::sa_family_t>();
const NOT_DONE: u32 = u32::MAX;

#[repr(C)]
struct Slot {
    /// What the caller has named the call. 0 if the slot is empty.
    label: u64,
    call: libc::mmsghdr,
    control: [u8; CONTROL_BYTES],
    /// The address of a sender.
    address: [u8; ADDRESS_BYTES],
    /// What the caller has noted, after a byte with its length.
    note: [u8; 256],
    bytes: [u8; SLOT_BYTES - PAGE_BYTES],
}

/// The places for such calls in a file. One process at a time may use them.
pub struct Slots {
    start: usize,
    count: usize,
}

impl Slots {
    /// Extends a memfd by sparse slots, unless it has them. Its first page stays the caller's.
    pub fn map(file: &File, count: usize) -> io::Result<Slots> {
        file.set_len(PAGE + (count * SLOT_BYTES) as u64)?;
        let access = ProtFlags::READ | ProtFlags::WRITE;
        // SAFETY: the kernel chooses a place where nothing is.
        let start = unsafe {
            mmap(
                std::ptr::null_mut(),
                count * SLOT_BYTES,
                access,
                MapFlags::SHARED,
                file,
                PAGE,
            )
        }?;
        Ok(Slots {
            start: start as usize,
            count,
        })
    }

    fn address(&self, slot: usize) -> *mut Slot {
        (self.start + slot % self.count * SLOT_BYTES) as *mut Slot
    }

    fn slot(&self, slot: usize) -> &Slot {
        // SAFETY: it is mapped, any bytes are valid for it, and only calls with `&mut self` change it.
        unsafe { &*self.address(slot) }
    }

    /// The label and the length of the slot's message, if its call was made.
    pub fn outcome(&self, slot: usize) -> Option<(u64, usize)> {
        let Slot { label, call, .. } = self.slot(slot);
        (*label != 0 && call.msg_len != NOT_DONE).then_some((*label, call.msg_len as usize))
    }

    /// The bytes of a message that was received, the number of its descriptors, and its sender.
    pub fn message(&self, slot: usize) -> (Vec<u8>, usize, Option<Credentials>) {
        let (slot, control) = (self.slot(slot), self.control(slot));
        let bytes = slot.bytes.get(..slot.call.msg_len as usize).unwrap_or_default();
        (bytes.to_vec(), control.descriptors.len(), control.credentials)
    }

    /// The name of the socket that has sent such a message. It is empty if that has none. An abstract one begins with a zero byte.
    pub fn sender_name(&self, slot: usize) -> &[u8] {
        let Slot { address, call, .. } = self.slot(slot);
        match address
            .get(FAMILY_BYTES..ADDRESS_BYTES.min(call.msg_hdr.msg_namelen as usize))
            .unwrap_or_default()
        {
            name @ [0, ..] => name,
            path => path.split(|byte| *byte == 0).next().unwrap_or_default(),
        }
    }

    /// What was passed to [`Slots::receive`].
    pub fn note(&self, slot: usize) -> &[u8] {
        let [length, bytes @ ..] = &self.slot(slot).note;
        &bytes[..usize::from(*length)]
    }

    fn control(&self, slot: usize) -> Control {
        let slot = self.slot(slot);
        Control::parse(slot.control.get(..slot.call.msg_hdr.msg_controllen).unwrap_or_default())
    }

    /// Empties a slot, and frees the memory of a long message.
    pub fn clear(&mut self, slot: usize) {
        let is_long = self.outcome(slot).is_some_and(|(_, length)| length > PAGE_BYTES);
        self.begin((slot, 0));
        if is_long {
            // SAFETY: the slot is mapped, nobody borrows it, and zeros are valid for it.
            let _ = unsafe { madvise(self.address(slot).cast(), SLOT_BYTES, Advice::LinuxRemove) };
        }
    }

    fn begin(&mut self, (slot, label): (usize, u64)) -> &mut Slot {
        // SAFETY: as in `slot`.
        let slot = unsafe { &mut *self.address(slot) };
        slot.call.msg_len = NOT_DONE;
        compiler_fence(SeqCst);
        (slot.label, slot.call.msg_hdr.msg_iovlen) = (label, 1);
        slot
    }

    /// Receives or copies the next message, and returns its descriptors. `place` is a slot and a label. `None` if none waits.
    /// Up to 255 bytes are `noted` with it.
    pub fn receive(
        &mut self,
        place: (usize, u64),
        (socket, noted): (BorrowedFd<'_>, &[u8]),
        peeks: bool,
    ) -> io::Result<Option<Vec<OwnedFd>>> {
        let Slot {
            call,
            control,
            bytes,
            address,
            note,
            ..
        } = self.begin(place);
        note[0] = noted.len().try_into().map_err(io::Error::other)?;
        note[1..][..noted.len()].copy_from_slice(noted);
        let mut part = libc::iovec {
            iov_base: bytes.as_mut_ptr().cast(),
            iov_len: bytes.len(),
        };
        let header = &mut call.msg_hdr;
        (header.msg_iov, header.msg_control, header.msg_controllen) =
            (&raw mut part, control.as_mut_ptr().cast(), CONTROL_BYTES);
        (header.msg_name, header.msg_namelen) = (address.as_mut_ptr().cast(), ADDRESS_BYTES as u32);
        let flags = libc::MSG_DONTWAIT | libc::MSG_CMSG_CLOEXEC | if peeks { libc::MSG_PEEK } else { 0 };
        loop {
            // SAFETY: the header points to buffers that outlive the call, with their true lengths.
            match check(unsafe { libc::recvmmsg(socket.as_raw_fd(), call, 1, flags, std::ptr::null_mut()) }.into()) {
                // SAFETY: the call has just made them.
                Ok(_) => return Ok(Some(unsafe { self.control(place.0).into_descriptors() })),
                Err(Errno(libc::EAGAIN)) => return Ok(None),
                // The close of the peer is reported once, before the messages that it has sent.
                Err(Errno(libc::ECONNRESET)) => {}
                Err(error) => return Err(error.into()),
            }
        }
    }

    /// Sends a message without waiting, `to` a name or to the peer. A sender with the PID 0 becomes a process that has ended.
    pub fn send(
        &mut self,
        place: (usize, u64),
        (socket, to): (BorrowedFd<'_>, Option<&[u8]>),
        bytes: &[u8],
        descriptors: &[BorrowedFd<'_>],
        sender: Option<Credentials>,
    ) -> io::Result<()> {
        let mut control = control::encode(descriptors, sender);
        let control = Cell::from_mut(&mut control[..]).as_slice_of_cells();
        let mut part = libc::iovec {
            iov_base: bytes.as_ptr().cast_mut().cast(),
            iov_len: bytes.len(),
        };
        let call = &mut self.begin(place).call;
        let header = &mut call.msg_hdr;
        (header.msg_iov, header.msg_control, header.msg_controllen) =
            (&raw mut part, control.as_ptr().cast_mut().cast(), control.len());
        let mut address = to.map(|name| [&(libc::AF_UNIX as libc::sa_family_t).to_ne_bytes(), name].concat());
        (header.msg_name, header.msg_namelen) = address.as_mut().map_or((std::ptr::null_mut(), 0), |it| {
            (it.as_mut_ptr().cast(), it.len() as u32)
        });
        let (call, flags) = (&raw mut *call, libc::MSG_DONTWAIT | libc::MSG_NOSIGNAL);
        let send = || {
            // SAFETY: as in `receive`.
            let sent = check(unsafe { libc::sendmmsg(socket.as_raw_fd(), call, 1, flags) }.into());
            sent.map(drop)
                .map_err(|error| rustix::io::Errno::from_raw_os_error(error.0))
        };
        if sender.is_none_or(|it| it.pid != 0) {
            return Ok(send()?);
        }
        in_own_process(&|| {
            let pid = rustix::process::getpid().as_raw_nonzero().get().to_ne_bytes();
            control[control::HEADER_BYTES..]
                .iter()
                .zip(pid)
                .for_each(|(place, byte)| place.set(byte));
            send()
        })
    }
}

impl Drop for Slots {
    fn drop(&mut self) {
        // SAFETY: `map` has mapped it, and nobody borrows it.
        let _ = unsafe { munmap(self.start as *mut _, self.count * SLOT_BYTES) };
    }
}
