//! What a service notes for its successor, in a memfd that the [guardian](super::guardian) keeps.
//!
//! A kill never divides the write of one note, because each lies within a page. All services of a guardian are forks of
//! it, so notes need no version.

use dunlin_files::shm::wire::{ShmLock, StoreHandle};
use dunlin_proto::form;
use dunlin_sys::mutex::lock;
use dunlin_sys::parted_offset::OffsetTicket;
use serde::{Deserialize, Serialize};
use std::collections::HashMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::Mutex;

/// A slot has the length of its note in the first byte, or 0.
const SLOT_BYTES: usize = 256;

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) enum Note {
    /// The daemon's PID, and the start time of that process.
    Daemon(i32, u64),
    Opening(Opening),
    Append(Append),
    /// A lock with its node, its handle, and the number and the process of its owner.
    Lock(u64, u64, u64, Option<u32>, ShmLock),
}

/// An open file description of a program.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct Opening {
    pub handle: u64,
    pub node: u64,
    pub file: StoreHandle,
    /// The kernel's number for what its mappings show.
    pub backing: u32,
    pub user: u32,
    /// See [`dunlin_sys::parted_offset`].
    pub parted: Option<OffsetTicket>,
}

/// The last append to a private file. It is noted before it is written.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub(super) struct Append {
    pub node: u64,
    pub ticket: u64,
    pub offset: u64,
}

/// A set of notes.
pub(super) struct Notes {
    file: File,
    slots: Mutex<Slots>,
}

#[derive(Default)]
struct Slots {
    /// The offset of each encoded note.
    used: HashMap<Vec<u8>, u64>,
    free: Vec<u64>,
}

impl Notes {
    pub fn file() -> io::Result<File> {
        Ok(rustix::fs::memfd_create("dunlin-shm-notes", rustix::fs::MemfdFlags::CLOEXEC)?.into())
    }

    pub fn take_up(file: File) -> io::Result<Notes> {
        let (mut all, mut slots) = (vec![0; file.metadata()?.len() as usize], Slots::default());
        file.read_exact_at(&mut all, 0)?;
        for (slot, offset) in all.chunks(SLOT_BYTES).zip((0..).step_by(SLOT_BYTES)) {
            match usize::from(slot[0]) {
                0 => slots.free.push(offset),
                length => _ = slots.used.insert(slot[1..=length].to_vec(), offset),
            }
        }
        let slots = Mutex::new(slots);
        Ok(Notes { file, slots })
    }

    pub fn all(&self) -> Vec<Note> {
        let slots = lock(&self.slots);
        slots.used.keys().filter_map(|it| form::decode(it).ok()).collect()
    }

    pub fn add(&self, note: &Note) {
        let added = form::encode(note).and_then(|bytes| {
            let length = u8::try_from(bytes.len()).map_err(io::Error::other)?;
            let mut slots = lock(&self.slots);
            if !slots.used.contains_key(&bytes) {
                let end = (slots.used.len() * SLOT_BYTES) as u64;
                let offset = slots.free.last().copied().unwrap_or(end);
                self.file.write_all_at(&[&[length], &bytes[..]].concat(), offset)?;
                slots.free.pop();
                slots.used.insert(bytes, offset);
            }
            Ok(())
        });
        if let Err(error) = added {
            tracing::error!(%error, ?note, "a successor of the shm service would lack this");
        }
    }

    pub fn remove(&self, note: &Note) {
        let bytes = form::encode(note).unwrap_or_default();
        let mut slots = lock(&self.slots);
        if let Some(offset) = slots.used.remove(&bytes) {
            // The page exists, so this cannot fail.
            let _ = self.file.write_all_at(&[0], offset);
            slots.free.push(offset);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_successor_finds_what_was_not_removed() {
        let file = Notes::file().unwrap();
        let successor = || Notes::take_up(file.try_clone().unwrap()).unwrap();
        let lock = ShmLock {
            is_whole: false,
            write: true,
            start: u64::MAX,
            last: u64::MAX,
        };
        let longest = Note::Lock(u64::MAX, u64::MAX, u64::MAX, Some(u32::MAX), lock);
        let first = successor();
        (0..40).for_each(|pid| first.add(&Note::Daemon(pid, 1)));
        (1..40).for_each(|pid| first.remove(&Note::Daemon(pid, 1)));
        let length = file.metadata().unwrap().len();
        let second = successor();
        assert_eq!(second.all(), [Note::Daemon(0, 1)]);
        second.add(&longest);
        second.add(&longest);
        second.remove(&Note::Daemon(0, 1));
        assert_eq!(successor().all(), [longest]);
        assert!(file.metadata().unwrap().len() < length + SLOT_BYTES as u64);
    }
}
