//! Shows one instant of an image, while that goes on changing. A block is set aside before it is first overwritten.
//!
//! Its own writes go aside too, so that ext4 can replay its journal. No fault of a snapshot reaches the mirror.

use crate::fuse::Disk;
use crate::image::{BLOCK, Buffer, Image};
use dunlin_sys::mutex::lock;
use rustix::io::Errno;
use std::io;
use std::ops::Range;
use std::sync::{Arc, Mutex};

pub(crate) struct Snapshot {
    original: Arc<Image>,
    /// A sparse file of the size that the image had.
    aside: Image,
    state: Mutex<State>,
}

struct State {
    /// A bit for each block that is aside.
    bits: Vec<u64>,
    /// How many more bytes may go aside. `None` once a block was lost, so that all requests fail.
    room: Option<u64>,
    buffer: Buffer,
}

impl State {
    fn is_aside(&self, block: u64) -> bool {
        self.bits[(block / 64) as usize] >> (block % 64) & 1 == 1
    }

    /// Cuts a range of bytes into the parts that are aside, and those that are not.
    fn runs(&self, bytes: Range<u64>) -> Vec<(Range<u64>, bool)> {
        let mut runs = Vec::<(Range<u64>, bool)>::new();
        for start in bytes.step_by(BLOCK) {
            let (end, is_aside) = (start + BLOCK as u64, self.is_aside(start / BLOCK as u64));
            match runs.last_mut() {
                Some((run, was_aside)) if *was_aside == is_aside => run.end = end,
                _ => runs.push((start..end, is_aside)),
            }
        }
        runs
    }
}

impl Snapshot {
    /// No write of the image may be under way.
    pub fn new(original: Arc<Image>, aside: Image, room: u64) -> Snapshot {
        let state = State {
            bits: vec![0; aside.bytes().div_ceil(64 * BLOCK as u64) as usize],
            room: Some(room),
            buffer: Buffer::new(),
        };
        Snapshot {
            original,
            aside,
            state: Mutex::new(state),
        }
    }

    /// These bytes of the image are about to be overwritten.
    pub fn preserve(&self, bytes: Range<u64>) {
        let mut state = lock(&self.state);
        if state.room.is_some()
            && let Err(error) = self.set_aside(&mut state, bytes.start..bytes.end.min(self.bytes()))
        {
            tracing::warn!(%error, "a snapshot is lost");
            state.room = None;
        }
    }

    fn set_aside(&self, state: &mut State, bytes: Range<u64>) -> io::Result<()> {
        for (run, _) in state.runs(bytes).into_iter().filter(|(_, is_aside)| !is_aside) {
            let length = run.end - run.start;
            let room = state.room.and_then(|room| room.checked_sub(length));
            state.room = Some(room.ok_or(Errno::NOSPC)?);
            let blocks = state.buffer.blocks(length as usize);
            self.original.read(run.start, blocks)?;
            self.aside.write(run.start, blocks)?;
            for block in run.step_by(BLOCK).map(|start| start / BLOCK as u64) {
                state.bits[(block / 64) as usize] |= 1 << (block % 64);
            }
        }
        Ok(())
    }
}

impl Disk for Snapshot {
    fn bytes(&self) -> u64 {
        self.aside.bytes()
    }

    fn read(&self, offset: u64, blocks: &mut [u8]) -> io::Result<()> {
        self.aside.check(offset, blocks.len())?;
        let state = lock(&self.state);
        state.room.ok_or(Errno::IO)?;
        for (run, is_aside) in state.runs(offset..offset + blocks.len() as u64) {
            let part = &mut blocks[(run.start - offset) as usize..(run.end - offset) as usize];
            let source = if is_aside { &self.aside } else { &self.original };
            source.read(run.start, part)?;
        }
        Ok(())
    }

    fn write(&self, offset: u64, blocks: &[u8]) -> io::Result<()> {
        self.aside.check(offset, blocks.len())?;
        self.set_aside(&mut lock(&self.state), offset..offset + blocks.len() as u64)?;
        self.aside.write(offset, blocks)
    }

    /// It does not outlast a power cut.
    fn flush(&self) -> io::Result<()> {
        Ok(())
    }
}
