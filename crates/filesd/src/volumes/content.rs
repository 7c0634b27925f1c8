//! Sends steps to the receiver of a volume, and with them the parts of a file that its copy lacks.

use super::cache::{MAX_CACHED, cached_parts};
use super::dirt::{BLOCK, Dirt};
use super::lead::Lead;
use super::packing::Packer;
use super::steps::{CopyStep, FileProperties, MAX_COMPARED, Receipt};
use super::tree::{has_rights_of, read_at};
use super::window::Window;
use dunlin_files::wire::MAX_FRAME;
use dunlin_proto::frame;
use dunlin_transport::Channel;
use rustix::fs::{SeekFrom, seek};
use rustix::io::Errno;
use std::io;
use std::ops::Range;
use std::os::fd::OwnedFd;
use std::sync::atomic::Ordering;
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
    lead: &'a Lead,
}

impl<'a> Feed<'a> {
    pub fn new(channel: Channel, lead: &'a Lead) -> Feed<'a> {
        Feed {
            channel,
            window: Window::new(),
            packer: Packer::default(),
            unsent: Vec::new(),
            unchecked: 0,
            lead,
        }
    }

    /// A round of so many bytes begins.
    pub fn expect(&self, work: u64) {
        self.lead.left.store(work, Ordering::Relaxed);
    }

    /// Counts work of the round as done. Fails if the copy is not wanted any more.
    pub fn advance(&self, work: u64) -> io::Result<()> {
        self.expect(self.lead.left.load(Ordering::Relaxed).saturating_sub(work));
        self.lead.check_wanted()
    }

    /// What the selected copy has differently from a file with these properties. A regular one comes with its size.
    pub fn find_difference(
        &mut self,
        properties: &FileProperties,
        content: Option<(&OwnedFd, u64)>,
    ) -> io::Result<Option<&'static str>> {
        self.send(&CopyStep::Describe).and_then(|()| self.flush())?;
        let ours = content.map(|(file, size)| digest(file, size)).transpose()?;
        let Receipt::Described(theirs, digest) = self.receipt()? else {
            return Err(io::ErrorKind::InvalidData.into());
        };
        let differences = [
            (ours != digest, "its content"),
            (!has_rights_of(properties, &theirs), "its owner, mode or attributes"),
            (content.is_some() && properties.times[1] != theirs.times[1], "its time"),
        ];
        Ok(differences
            .into_iter()
            .find(|(differs, _)| *differs)
            .map(|(_, what)| what))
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

    pub fn flush(&mut self) -> io::Result<()> {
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

    /// Has the selected copy read what the page cache has of a file.
    pub fn send_cached(&mut self, file: &OwnedFd, size: u64) -> io::Result<()> {
        for part in cached_parts(file, 0..size.next_multiple_of(BLOCK)) {
            for offset in part.clone().step_by(MAX_CACHED as usize) {
                let length = MAX_CACHED.min(part.end - offset);
                self.send(&CopyStep::Cache(offset, length))?;
                // Its disk needs time for them too.
                self.unchecked += length as usize;
                self.advance(0)?;
            }
        }
        Ok(())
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
                self.advance(length)?;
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

/// Hashes the size of a file, and each block that is not all zeros with its place. So holes take no time.
pub(super) fn digest(file: &OwnedFd, size: u64) -> io::Result<[u8; blake3::OUT_LEN]> {
    let mut hasher = blake3::Hasher::new();
    hasher.update(&size.to_le_bytes());
    let mut offset = 0;
    while offset < size {
        offset = match seek(file, SeekFrom::Data(offset)) {
            Err(Errno::NXIO) => break,
            data => data? / BLOCK * BLOCK,
        };
        let bytes = read_at(file, offset, WRITE_AT_ONCE as u64)?;
        for (index, block) in (offset / BLOCK..).zip(bytes.chunks(BLOCK as usize)) {
            if block.iter().any(|byte| *byte != 0) {
                hasher.update(&index.to_le_bytes()).update(block);
            }
        }
        offset += WRITE_AT_ONCE as u64;
    }
    Ok(hasher.finalize().into())
}
