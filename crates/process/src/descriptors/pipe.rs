//! Pipes whose ends all move together. Other pipes are [relayed](super::relayed).
//!
//! The content travels during the freeze, with one of the reading ends. It is copied by tee(2), so the original keeps
//! it.

use crate::descriptors::file::FileType;
use crate::descriptors::kind::{Captured, Found, Frozen, Kind, Making};
use crate::descriptors::{Common, Look, Refusal};
use crate::error::RestoreError;
use crate::hint::Hint;
use dunlin_sys::foothold::take_descriptor;
use dunlin_sys::pipe_size::resize;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::{Gid, Uid};
use rustix::fs::{Mode, OFlags, fchmod, fchown, fcntl_getfl, fcntl_setfl, fstat};
use rustix::io::ioctl_fionread;
use rustix::pipe::{PIPE_BUF, PipeFlags, SpliceFlags, fcntl_getpipe_size, pipe_with, tee};
use serde::{Deserialize, Serialize};
use std::collections::btree_map::Entry;
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::MetadataExt;

/// The content of a pipe.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct PipeContents {
    /// All bytes, the oldest first.
    #[serde(with = "dunlin_proto::bytes")]
    pub bytes: Vec<u8>,
    /// The lengths of the packets, if the pipe was written with O_DIRECT. Otherwise empty. See pipe(2).
    pub packets: Vec<u32>,
}

const O_ACCMODE: u32 = 0o3;
/// The capacity of a new pipe, in bytes.
const USUAL_CAPACITY: u32 = 64 << 10;

/// One end of a pipe.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pipe {
    /// Identifies the pipe within the move.
    pub pipe: u64,
    /// Whether it is the writing end.
    pub write: bool,
    /// The capacity in bytes, by F_GETPIPE_SZ.
    pub capacity: u32,
    /// The user id, the group id and the permissions.
    pub owner: (u32, u32, u32),
    /// The content. Only one reading end has it.
    pub contents: PipeContents,
}

impl Kind for Pipe {
    const CHANGES_UNSEEN: bool = true;

    fn recognizes(look: &Look<'_>) -> io::Result<bool> {
        Ok(!look.is_path() && look.target().starts_with(b"pipe:") && look.file_type()? == Some(FileType::Fifo))
    }

    /// The capacity and the content are read during the freeze. Both need the pipe's lock, which a running thread holds
    /// for as long as its splice(2) waits for a socket.
    fn capture(look: &Look<'_>) -> Found<Captured<Self>> {
        let pipe = std::fs::metadata(look.link()?)?;
        if let Some(refusal) = Pipe::refuse_sharing(look)? {
            return Ok(Ok(Captured::Shared(refusal)));
        }
        Ok(Ok(Captured::State(Pipe {
            pipe: pipe.ino(),
            write: look.glimpse.info.flags & O_ACCMODE == 1,
            capacity: USUAL_CAPACITY,
            owner: (pipe.uid(), pipe.gid(), pipe.mode() & 0o7777),
            contents: PipeContents::default(),
        })))
    }

    fn recapture(&self, look: &Look<'_>, frozen: &mut dyn Frozen) -> Found<Captured<Self>> {
        // Another description of the same pipe may have been relayed.
        if look.around.relays().is_exported(self.pipe)
            && let Some(refusal) = Pipe::refuse_sharing(look)?
        {
            return Ok(Err(refusal));
        }
        let mut now = self.clone();
        if !self.write && frozen.is_first_reader(self.pipe) {
            (now.capacity, now.contents) = peek(look.host, look.glimpse.number)?;
        } else {
            now.capacity = fcntl_getpipe_size(look.handle()?)? as u32;
        }
        Ok(Ok(Captured::State(now)))
    }

    fn refuse_sharing(look: &Look<'_>) -> io::Result<Option<Refusal>> {
        // An empty pipe without writers has nothing to share. make(1) gives one to its parallel jobs as their input.
        if readiness(look.handle()?)? == PollFlags::HUP {
            return Ok(None);
        }
        let inode = std::fs::metadata(look.link()?)?.ino();
        look.refuse_users(
            inode,
            "the pipe",
            Hint::Tree("move the whole pipeline (--tree on its shell)"),
        )
    }

    fn make(&self, making: &mut Making<'_, '_>) -> Result<Result<OwnedFd, Refusal>, RestoreError> {
        let flags = making.flags;
        let made = make(making.common(), self, flags);
        making.during("making a pipe", made).map(Ok)
    }

    fn change(&self, before: &Pipe, making: &mut Making<'_, '_>) -> Result<bool, RestoreError> {
        if (self.pipe, self.write) != (before.pipe, before.write) {
            return Ok(false);
        }
        let filled = fill(making.common(), self);
        making.during("filling a pipe", filled)
    }

    fn make_readable(&self, making: &mut Making<'_, '_>) -> io::Result<bool> {
        let lacks = !self.write && readiness(making.made()?)?.is_empty();
        match making.common().pipes.get(&self.pipe) {
            Some((_, writing)) if lacks => Ok(rustix::io::write(writing, &[0])? == 1),
            _ => Ok(false),
        }
    }

    fn undo_readable(&self, making: &mut Making<'_, '_>) -> io::Result<()> {
        if let Some((reading, _)) = making.common().pipes.get(&self.pipe) {
            rustix::io::read(reading, &mut [0; 1])?;
        }
        Ok(())
    }
}

/// What poll(2) reports now.
pub(super) fn readiness(fd: impl AsFd) -> io::Result<PollFlags> {
    let mut polled = [PollFd::new(&fd, PollFlags::IN | PollFlags::OUT | PollFlags::PRI)];
    poll(&mut polled, Some(&Timespec::default()))?;
    Ok(polled[0].revents())
}

/// Reads the capacity and the content of a pipe through a reading end, without removing anything.
pub(super) fn peek(host: i32, number: i32) -> io::Result<(u32, PipeContents)> {
    let original = take_descriptor(host, number)?;
    let capacity = fcntl_getpipe_size(&original)?;
    let mut copy = copy(&original, capacity)?;
    let mut contents = PipeContents::default();
    let mut buffer = vec![0; ioctl_fionread(&copy)? as usize];
    // One read returns one packet, or all bytes of a stream.
    loop {
        match copy.read(&mut buffer)? {
            0 => break,
            length => {
                contents.bytes.extend(&buffer[..length]);
                contents.packets.push(length as u32);
            }
        }
    }
    if contents.packets.len() == 1 && !is_packet(&original, capacity)? {
        contents.packets.clear();
    }
    Ok((capacity as u32, contents))
}

/// Whether the content is a single packet. If so, a shorter read discards the rest of it.
fn is_packet(original: &OwnedFd, capacity: usize) -> io::Result<bool> {
    let mut copy = copy(original, capacity)?;
    let before = ioctl_fionread(&copy)?;
    copy.read_exact(&mut [0])?;
    Ok(before > 1 && ioctl_fionread(&copy)? == 0)
}

/// A pipe of our own with the same content. The capacity counts slots of a page each. A slot that came by splice(2) can
/// be larger, so the capacity is no limit for the bytes.
fn copy(original: &OwnedFd, capacity: usize) -> io::Result<std::fs::File> {
    let (copy_out, copy_in) = pipe_with(PipeFlags::CLOEXEC | PipeFlags::NONBLOCK)?;
    resize(&copy_in, capacity)?;
    match tee(original, &copy_in, i32::MAX as usize, SpliceFlags::NONBLOCK) {
        Ok(_) | Err(rustix::io::Errno::AGAIN) => {}
        Err(error) => return Err(error.into()),
    }
    Ok(copy_out.into())
}

/// Returns one end of a pipe. The pipe is made when its first end is needed.
fn make(common: &mut Common, pipe: &Pipe, flags: OFlags) -> io::Result<OwnedFd> {
    if let Entry::Vacant(place) = common.pipes.entry(pipe.pipe) {
        place.insert(pipe_with(PipeFlags::CLOEXEC)?);
    }
    fill(common, pipe)?;
    let (reading, writing) = &common.pipes[&pipe.pipe];
    let end = if pipe.write { writing } else { reading };
    // The ends that pipe(2) makes have no O_LARGEFILE. An end with this flag was opened through /proc/self/fd and is a
    // description of its own.
    let end = if flags.contains(OFlags::LARGEFILE) {
        let access = flags & OFlags::ACCMODE;
        rustix::fs::open(crate::files::proc_fd(end), access | OFlags::CLOEXEC, Mode::empty())?
    } else {
        end.try_clone()?
    };
    fcntl_setfl(&end, flags & (OFlags::NONBLOCK | OFlags::DIRECT))?;
    Ok(end)
}

/// Makes the proxy of a relayed pipe. Returns the end for the process, and the other one.
pub(super) fn proxy(owner: (u32, u32, u32), write: bool) -> io::Result<(OwnedFd, OwnedFd)> {
    let (reading, writing) = pipe_with(PipeFlags::CLOEXEC)?;
    set_owner(&writing, owner)?;
    Ok(if write { (writing, reading) } else { (reading, writing) })
}

/// See [`Pipe::owner`].
pub(super) fn owner_of(end: impl AsFd) -> io::Result<(u32, u32, u32)> {
    let stat = fstat(end)?;
    Ok((stat.st_uid, stat.st_gid, stat.st_mode & 0o7777))
}

pub(super) fn set_owner(end: &OwnedFd, (user, group, mode): (u32, u32, u32)) -> io::Result<()> {
    if owner_of(end)? != (user, group, mode) {
        fchown(end, Some(Uid::from_raw(user)), Some(Gid::from_raw(group)))?;
        fchmod(end, Mode::from_raw_mode(mode))?;
    }
    Ok(())
}

/// Sets the owner of a pipe, and its content if it has none yet. Every process with a reading end brings the content.
/// Returns `false` if there is no such pipe.
fn fill(common: &mut Common, pipe: &Pipe) -> io::Result<bool> {
    let Some((_, writing)) = common.pipes.get(&pipe.pipe) else {
        return Ok(false);
    };
    set_owner(writing, pipe.owner)?;
    if common.filled.contains(&pipe.pipe) {
        return Ok(true);
    }
    make_room(writing, pipe.capacity, &pipe.contents)?;
    if !pipe.contents.bytes.is_empty() {
        common.filled.insert(pipe.pipe);
        put(writing, &pipe.contents)?;
    }
    Ok(true)
}

/// Spliced content may need more pages than the capacity has.
pub(super) fn make_room(end: &OwnedFd, capacity: u32, contents: &PipeContents) -> io::Result<()> {
    let in_packets = contents
        .packets
        .iter()
        .map(|length| (*length as usize).next_multiple_of(PIPE_BUF));
    let wanted = (capacity as usize).max(contents.bytes.len()).max(in_packets.sum());
    if fcntl_getpipe_size(end)? != wanted {
        resize(end, wanted)?;
    }
    Ok(())
}

/// Writes the content into an empty pipe.
pub(super) fn put(writing: &OwnedFd, PipeContents { bytes, packets }: &PipeContents) -> io::Result<()> {
    // The program may already have this description, so restore its flags afterwards.
    let flags = fcntl_getfl(writing)?;
    let mut end = std::fs::File::from(writing.try_clone()?);
    if packets.is_empty() {
        fcntl_setfl(writing, OFlags::NONBLOCK)?;
        end.write_all(bytes)?;
    } else {
        fcntl_setfl(writing, OFlags::NONBLOCK | OFlags::DIRECT)?;
        let mut rest = bytes.as_slice();
        for length in packets {
            let (packet, after) = rest.split_at((*length as usize).min(rest.len()));
            end.write_all(packet)?;
            rest = after;
        }
    }
    Ok(fcntl_setfl(writing, flags)?)
}
