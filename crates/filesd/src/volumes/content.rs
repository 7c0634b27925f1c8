//! Sends steps to the receiver of a volume, and with them the parts of a file that its copy lacks.

use super::packing::Packer;
use super::steps::{CopyStep, MAX_COMPARED, Receipt};
use super::tree::read_at;
use super::window::Window;
use crate::server::{BLOCK, Dirt};
use dunlin_files::wire::MAX_FRAME;
use dunlin_proto::frame;
use dunlin_transport::Channel;
use rustix::fs::{SeekFrom, seek};
use rustix::io::Errno;
use std::io;
use std::ops::Range;
use std::os::fd::OwnedFd;
use std::time::Duration;

/// Small steps are collected up to this size.
const SEND_FROM: usize = 128 << 10;
/// Fewer bytes are not compressed.
const PACK_FROM: usize = 16 << 10;
/// So much is read and compressed while the link sends what it has.
const WRITE_AT_ONCE: usize = 256 << 10;
/// After so many bytes, the receiver is asked whether it still takes them.
const CHECK_AFTER: usize = 128 << 20;

pub(super) struct Feed<'a> {
    channel: Channel,
    window: Window,
    packer: Packer,
    unsent: Vec<u8>,
    unchecked: usize,
    /// Gets the number of bytes of content that were just sent or found equal. Its error ends the copy.
    copied: &'a dyn Fn(u64) -> io::Result<()>,
}

impl<'a> Feed<'a> {
    pub fn new(channel: Channel, copied: &'a dyn Fn(u64) -> io::Result<()>) -> Feed<'a> {
        Feed {
            channel,
            window: Window::new(),
            packer: Packer::default(),
            unsent: Vec::new(),
            unchecked: 0,
            copied,
        }
    }

    pub fn set_patience(&self, patience: Duration) -> io::Result<()> {
        self.channel.set_read_timeout(Some(patience))?;
        self.channel.set_write_timeout(Some(patience))
    }

    pub fn send(&mut self, step: &CopyStep) -> io::Result<()> {
        if self.unchecked > CHECK_AFTER {
            self.unchecked = 0;
            self.confirm(&CopyStep::Check)?;
        }
        frame::append(step, &mut self.unsent)?;
        if self.unsent.len() >= SEND_FROM {
            self.flush()
        } else {
            Ok(())
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        self.unchecked += self.unsent.len();
        if self.window.is_slow()
            && self.unsent.len() >= PACK_FROM
            && let Some(packed) = self.packer.pack(&self.unsent)
        {
            self.unsent.clear();
            frame::append(&packed, &mut self.unsent)?;
        }
        self.window.write(&mut self.channel, &self.unsent)?;
        self.unsent.clear();
        Ok(())
    }

    pub fn receipt(&mut self) -> io::Result<Receipt> {
        let receipt = self
            .flush()
            .and_then(|()| frame::read_within(&mut self.channel, MAX_FRAME));
        match receipt.map_err(|error| io::Error::other(format!("the other node does not answer: {error}")))? {
            Receipt::Failed(why) => Err(io::Error::other(why)),
            other => Ok(other),
        }
    }

    pub fn confirm(&mut self, step: &CopyStep) -> io::Result<()> {
        self.send(step)?;
        (self.receipt()? == Receipt::Done)
            .then_some(())
            .ok_or(io::ErrorKind::InvalidData.into())
    }

    /// Makes the selected copy equal to the first `size` bytes of a file.
    pub fn send_content(&mut self, file: &OwnedFd, size: u64, dirt: &Dirt) -> io::Result<()> {
        let tail = dirt.tail.map_or(size, |tail| tail.min(size));
        // ext4 writes a file back at once that was truncated to nothing, so the tail is overwritten and punched instead.
        self.send(&CopyStep::Resize(size))?;
        let mut blocks = dirt.blocks.iter().copied().filter(|_| !dirt.is_unknown).peekable();
        while let Some(first) = blocks.next() {
            let mut end = first + 1;
            while blocks.next_if_eq(&end).is_some() {
                end += 1;
            }
            self.send_range(file, first * BLOCK..tail.min(end.saturating_mul(BLOCK)), false)?;
        }
        if dirt.is_unknown {
            self.send_range(file, 0..tail, true)?;
        }
        self.send_range(file, tail..size, false)
    }

    fn send_range(&mut self, file: &OwnedFd, Range { mut start, end }: Range<u64>, compares: bool) -> io::Result<()> {
        let find = |what| match seek(file, what) {
            Err(Errno::NXIO) => Ok(end),
            found => found.map(|offset| offset.min(end)),
        };
        let most = if compares { MAX_COMPARED } else { WRITE_AT_ONCE as u64 };
        while start < end {
            let data = find(SeekFrom::Data(start))?;
            if data > start {
                self.send(&CopyStep::Punch(start, data - start))?;
            }
            // The search for a hole may read the map of the whole file.
            start = if end - data <= 4 * BLOCK && data > 0 {
                end
            } else {
                find(SeekFrom::Hole(data))?
            };
            for offset in (data..start).step_by(most as usize) {
                let length = most.min(start - offset);
                match compares {
                    true => self.send_differences(file, offset, length)?,
                    false => self.send(&CopyStep::Write(offset, read_at(file, offset, length)?))?,
                }
                (self.copied)(length)?;
            }
        }
        Ok(())
    }

    fn send_differences(&mut self, file: &OwnedFd, offset: u64, length: u64) -> io::Result<()> {
        // Both nodes hash at the same time.
        self.send(&CopyStep::Digests(offset, length))
            .and_then(|()| self.flush())?;
        let bytes = read_at(file, offset, length)?;
        let ours = Vec::from_iter(bytes.chunks(BLOCK as usize).map(|block| (block, blake3::hash(block))));
        let Receipt::Digests(theirs) = self.receipt()? else {
            return Err(io::ErrorKind::InvalidData.into());
        };
        let mut theirs = theirs.chunks(blake3::OUT_LEN);
        for (index, (block, hash)) in (0..).zip(ours) {
            if theirs.next() != Some(hash.as_bytes()) {
                self.send(&CopyStep::Write(offset + index * BLOCK, block.to_vec()))?;
            }
        }
        Ok(())
    }
}
