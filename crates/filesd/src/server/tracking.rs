//! Notes what the calls on a volume write while it is copied, and slows writers that are faster than the copy.

use super::CallContext;
use super::table::stat_of;
use dunlin_files::local::Inode;
use dunlin_files::wire::{FileAnswer, FileCall, OWN_OFFSET};
use dunlin_sys::mutex::{lock, lock_after};
use rustix::fs::{FallocateFlags, tell};
use rustix::io::Result;
use std::collections::{BTreeSet, HashMap};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Condvar, Mutex};
use std::time::Duration;

/// The unit in which content is tracked and compared.
pub(crate) const BLOCK: u64 = 16 << 10;
/// A file with more changed blocks than this is compared instead.
const MOST_BLOCKS: u64 = 1 << 20;
const FIRST_CREDIT: i64 = 512 << 10;
/// The longest wait of a write that is slowed.
const SLOWED_BY: Duration = Duration::from_millis(250);

/// How a file may differ from its copy. Its attributes always may.
#[derive(Debug, Default)]
pub(crate) struct Dirt {
    /// All from this offset on.
    pub tail: Option<u64>,
    pub blocks: BTreeSet<u64>,
    /// Anywhere.
    pub is_unknown: bool,
}

impl Dirt {
    pub fn cut(&mut self, at: u64) {
        self.tail = Some(self.tail.map_or(at, |tail| tail.min(at)));
    }

    fn add(&mut self, offset: u64, length: u64) {
        self.is_unknown |= self.blocks.len() as u64 + length / BLOCK > MOST_BLOCKS;
        match self.is_unknown {
            true => self.blocks.clear(),
            false => self
                .blocks
                .extend(offset / BLOCK..offset.saturating_add(length).div_ceil(BLOCK)),
        }
    }

    pub fn merge(&mut self, other: Dirt) {
        other.tail.into_iter().for_each(|at| self.cut(at));
        self.blocks.extend(other.blocks);
        self.is_unknown |= other.is_unknown;
    }
}

#[derive(Default)]
pub(crate) struct Tracking {
    /// `None` unless the volume is copied. A call holds the lock from its change to its note.
    dirt: Mutex<Option<HashMap<Inode, Dirt>>>,
    /// How many bytes may be written now. `None` for any number.
    credit: Mutex<Option<i64>>,
    credited: Condvar,
}

/// What a call does to the content of a file.
enum Effect {
    Nothing,
    Range(u64, u64),
    Tail(u64),
}

impl Tracking {
    /// Returns the notes since the last call. No call may be under way at the first.
    pub fn take(&self) -> HashMap<Inode, Dirt> {
        lock(&self.dirt).replace(HashMap::new()).unwrap_or_default()
    }

    pub fn has(&self, file: Inode) -> bool {
        lock(&self.dirt).as_ref().is_some_and(|all| all.contains_key(&file))
    }

    pub fn end(&self) {
        *lock(&self.dirt) = None;
        *lock(&self.credit) = None;
        self.credited.notify_all();
    }

    /// From now on, writers get half the speed of the copy, and a little for the time in which that sends nothing.
    pub fn slow_writers(&self) {
        *lock(&self.credit) = Some(FIRST_CREDIT);
        self.credited.notify_all();
    }

    pub fn copied(&self, bytes: u64) {
        if let Some(credit) = &mut *lock(&self.credit) {
            *credit += bytes as i64 / 2;
            self.credited.notify_all();
        }
    }

    pub(super) fn await_credit(&self, call: &FileCall) {
        let is_early = |credit: &Option<i64>| credit.is_some_and(|it| it < 0);
        if let FileCall::Write { bytes, .. } = call
            && let Some(credit) = &mut *lock_after(&self.credit, &self.credited, SLOWED_BY, is_early)
        {
            *credit -= bytes.len().max(BLOCK as usize) as i64;
        }
    }
}

impl CallContext<'_> {
    pub(super) fn carry_out_tracked(&self, tracking: &Tracking, call: FileCall) -> Result<FileAnswer> {
        let may_write = call.changes_nodes() || matches!(call, FileCall::Write { .. } | FileCall::Allocate { .. });
        let mut guard = may_write.then(|| lock(&tracking.dirt)).filter(|it| it.is_some());
        let Some(Some(all)) = guard.as_deref_mut() else {
            return self.carry_out(call);
        };
        // No client seeks between the note and the write.
        let shared = match call {
            FileCall::Write {
                opening,
                offset: Some(OWN_OFFSET),
                ..
            } => Some(self.table.opening(opening)?),
            _ => None,
        };
        let _offset = shared.as_ref().map(|it| lock(&it.offset));
        // A call that fails may have done a part of its work.
        if let Some((file, effect)) = self.effect_of(&call)? {
            let dirt = all.entry(file).or_default();
            match effect {
                Effect::Nothing => {}
                Effect::Range(offset, length) => dirt.add(offset, length),
                Effect::Tail(offset) => dirt.cut(offset),
            }
        }
        let makes = matches!(call, FileCall::Make { .. } | FileCall::Create { .. });
        let answer = self.carry_out(call)?;
        // A new file may have the inode of a deleted one.
        if let (true, FileAnswer::Node(made) | FileAnswer::Created(made, _)) = (makes, &answer) {
            let file = self.table.any_node(made.node)?.key.inode();
            all.entry(file).or_default().cut(made.size);
        }
        Ok(answer)
    }

    fn effect_of(&self, call: &FileCall) -> Result<Option<(Inode, Effect)>> {
        let of_node = |node, effect| Ok(Some((self.table.any_node(node)?.key.inode(), effect)));
        match *call {
            FileCall::Write {
                opening,
                offset,
                ref bytes,
            } => {
                let file = &self.table.opening(opening)?.file;
                let stat = stat_of(file)?;
                let effect = match offset.unwrap_or(stat.stx_size) {
                    // A program of the plain directory can seek at any time.
                    OWN_OFFSET if self.movable.is_some_and(|it| it.is_bypassed.load(Relaxed)) => Effect::Tail(0),
                    OWN_OFFSET => Effect::Tail(tell(file)?),
                    offset => Effect::Range(offset, bytes.len() as u64),
                };
                Ok(Some((Inode::of(&stat), effect)))
            }
            FileCall::Allocate {
                opening,
                mode,
                offset,
                length,
            } => {
                let effect = match FallocateFlags::from_bits_retain(mode) - FallocateFlags::KEEP_SIZE {
                    FallocateFlags::PUNCH_HOLE | FallocateFlags::ZERO_RANGE => Effect::Range(offset, length),
                    mode if mode.is_empty() => Effect::Nothing,
                    _ => Effect::Tail(offset),
                };
                Ok(Some((Inode::of(&stat_of(&self.table.opening(opening)?.file)?), effect)))
            }
            FileCall::Change { node, change, .. } => of_node(node, change.size.map_or(Effect::Nothing, Effect::Tail)),

            FileCall::SetExtended { node, .. } => of_node(node, Effect::Nothing),
            _ => Ok(None),
        }
    }
}
