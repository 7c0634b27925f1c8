//! Carries out the reads, writes and flushes of the owner's file system.
//!
//! A write goes to both copies, and is answered at once. A flush is answered when each copy that the voters may call current has
//! all earlier writes on its disk. No request times out, because ext4 would become read-only.

mod session;

pub(crate) use session::Session;

use crate::fuse::Disk;
use crate::image::Image;
use crate::missed::Missed;
use crate::snapshot::Snapshot;
use crate::wire::BlockStep;
use dunlin_proto::frame;
use dunlin_proto::mirrors::Pairing;
use dunlin_sys::mutex::{lock, lock_after};
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError, RwLock, RwLockWriteGuard, Weak};
use std::time::Duration;

/// Each snapshot makes the first write of a block slower.
const MAX_SNAPSHOTS: usize = 4;

pub(crate) struct Engine {
    image: Arc<Image>,
    /// Has the pairing for the successor of a killed server.
    legacy: File,
    /// A write shares it from before it is sent until it is in the image. So whoever holds it alone reads what was sent last.
    /// It has the snapshots, for which each write keeps the old blocks.
    writing: RwLock<Vec<Weak<Snapshot>>>,
    /// Held during a flush.
    flushing: Mutex<()>,
    /// Whether a write has ended since the last flush began. ext4 also flushes for a clean file.
    is_written: AtomicBool,
    /// The bytes that are still to be compared.
    left: AtomicU64,
    state: Mutex<State>,
    /// For the requests.
    advanced: Condvar,
    /// For the daemon, which no flush wakes.
    changed: Condvar,
}

struct State {
    pairing: Pairing,
    session: Option<Arc<Session>>,
    /// Whether flushes wait for the standby.
    is_strict: bool,
    /// The numbers of the last flush that was sent, and of the last that was confirmed.
    sent: u64,
    confirmed: u64,
    missed: Missed,
}

impl State {
    fn has(&self, session: &Session) -> bool {
        self.session.as_deref().is_some_and(|own| std::ptr::eq(own, session))
    }
}

impl Engine {
    /// `legacy` is empty for the first server.
    pub fn new(image: Image, legacy: File) -> io::Result<Engine> {
        let mut bytes = [0; 256];
        let length = legacy.read_at(&mut bytes, 0)?;
        let earlier: Option<Pairing> = frame::take(&mut &bytes[..length], bytes.len())?;
        let pairing = earlier.map_or(Pairing::Alone { last_term: 0 }, Pairing::without_connection);
        Ok(Engine {
            image: Arc::new(image),
            legacy,
            writing: RwLock::default(),
            flushing: Mutex::default(),
            is_written: AtomicBool::new(true),
            left: AtomicU64::new(0),
            state: Mutex::new(State {
                pairing,
                session: None,
                is_strict: matches!(pairing, Pairing::Stalled { .. }),
                sent: 0,
                confirmed: 0,
                missed: Missed::default(),
            }),
            advanced: Condvar::new(),
            changed: Condvar::new(),
        })
    }
}

impl Disk for Engine {
    fn bytes(&self) -> u64 {
        self.image.bytes()
    }

    fn read(&self, offset: u64, blocks: &mut [u8]) -> io::Result<()> {
        self.image.check(offset, blocks.len())?;
        self.on_disk(|image| image.read(offset, blocks))
    }

    fn write(&self, offset: u64, blocks: &[u8]) -> io::Result<()> {
        self.image.check(offset, blocks.len())?;
        let snapshots = self.writing.read().unwrap_or_else(PoisonError::into_inner);
        let written = offset..offset + blocks.len() as u64;
        for snapshot in snapshots.iter().filter_map(Weak::upgrade) {
            snapshot.preserve(written.clone());
        }
        if let Some(session) = self.session() {
            session.send(BlockStep::Write(offset, blocks.len() as u32), blocks);
        }
        // A flush with a later number is sent after this write.
        let mut state = lock(&self.state);
        let next_flush = state.sent + 1;
        state.missed.note(written, next_flush);
        drop(state);
        self.on_disk(|image| image.write(offset, blocks))?;
        self.is_written.store(true, Ordering::SeqCst);
        Ok(())
    }

    fn flush(&self) -> io::Result<()> {
        let _turn = lock(&self.flushing);
        if !self.is_written.swap(false, Ordering::SeqCst) {
            return self.check_disk();
        }
        let mut state = lock(&self.state);
        state.sent += 1;
        let number = state.sent;
        let session = state.session.clone().filter(|_| state.is_strict);
        let awaits_standby = state.is_strict;
        drop(state);
        if let Some(session) = session {
            session.send(BlockStep::Flush(number), &[]);
        }
        self.on_disk(Image::sync)?;
        drop(self.wait_while(|state| {
            awaits_standby && state.is_strict && state.confirmed < number && state.pairing != Pairing::Failed
        }));
        self.check_disk()
    }
}

impl Engine {
    /// No write is under way until the result is dropped.
    pub fn hold_writes(&self) -> RwLockWriteGuard<'_, Vec<Weak<Snapshot>>> {
        self.writing.write().unwrap_or_else(PoisonError::into_inner)
    }

    fn wait_while(&self, waits: impl Fn(&State) -> bool) -> MutexGuard<'_, State> {
        let waited = self.advanced.wait_while(lock(&self.state), |state| waits(state));
        waited.unwrap_or_else(PoisonError::into_inner)
    }

    /// After an error of the disk, each request waits until the daemon has ended the programs, or has found the standby dead.
    fn check_disk(&self) -> io::Result<()> {
        match self.wait_while(|state| state.pairing == Pairing::Broken).pairing {
            Pairing::Failed => Err(rustix::io::Errno::IO.into()),
            _ => Ok(()),
        }
    }

    /// A failed sync may have dropped writes, so nothing is ever tried again.
    pub fn on_disk<T>(&self, work: impl FnOnce(&Image) -> io::Result<T>) -> io::Result<T> {
        self.check_disk()?;
        work(&self.image).or_else(|error| {
            tracing::error!(%error, "the disk of a mirror has failed");
            let mut state = lock(&self.state);
            // Without a standby, nothing is gained by a wait. The daemon itself may be waiting for this request.
            let may_fail_over = state.is_strict && state.pairing != Pairing::Failed;
            self.part(
                &mut state,
                if may_fail_over {
                    Pairing::Broken
                } else {
                    Pairing::Failed
                },
            );
            drop(state);
            self.check_disk().and(Err(error))
        })
    }

    fn set_pairing(&self, state: &mut State, pairing: Pairing) {
        // A successor with an older pairing could confirm a write that the standby lacks. It gets this one, or is this server.
        let kept = frame::encode(&pairing).and_then(|bytes| self.legacy.write_all_at(&bytes, 0));
        if let Err(error) = kept {
            tracing::error!(%error, "the server of a mirror cannot keep its state");
            std::process::abort();
        }
        state.pairing = pairing;
        self.advanced.notify_all();
        self.changed.notify_all();
    }

    /// Ends the session.
    fn part(&self, state: &mut State, pairing: Pairing) {
        if let Some(session) = state.session.take() {
            session.end();
        }
        state.is_strict &= !matches!(pairing, Pairing::Alone { .. });
        self.set_pairing(state, pairing);
    }

    /// The pairing once it is not `seen`, or after that time. Also returns the bytes that are still to be compared.
    pub fn status(&self, seen: Option<Pairing>, within: Duration) -> (Pairing, u64) {
        let state = lock_after(&self.state, &self.changed, within, |state| Some(state.pairing) == seen);
        (state.pairing, self.left.load(Ordering::Relaxed))
    }

    /// Begins to fill the copy that a node has from its `last_term`. Each term has one session.
    pub fn pair(self: &Arc<Self>, session: Arc<Session>, last_term: u64) -> io::Result<()> {
        let _held = self.hold_writes();
        let mut state = lock(&self.state);
        let (node, term) = (session.node, session.term);
        if !matches!(state.pairing, Pairing::Alone { last_term } if last_term < term) {
            return Err(io::Error::other("that term has had its standby"));
        }
        let batches = state.missed.begin(node, [last_term, term], self.bytes());
        let (engine, running) = (self.clone(), session.clone());
        dunlin_sys::threads::spawn("mirror session", move || running.run(&engine, batches))?;
        state.session = Some(session);
        self.set_pairing(&mut state, Pairing::Filling { node, term });
        Ok(())
    }

    /// The voters have begun this term with this node as the owner. So no earlier standby can take over.
    pub fn release(&self, term: u64) {
        let mut state = lock(&self.state);
        if let Some(last_term) = state.pairing.term().filter(|own| *own < term) {
            self.part(&mut state, Pairing::Alone { last_term });
        }
    }

    /// All requests fail from now on.
    pub fn fail(&self) {
        self.part(&mut lock(&self.state), Pairing::Failed);
    }

    /// Makes both images larger. A standby without room for that ends its session.
    pub fn grow(&self, bytes: u64) -> io::Result<()> {
        if bytes < self.bytes() {
            return Err(io::ErrorKind::InvalidInput.into());
        }
        self.image.resize(bytes)?;
        if let Some(session) = self.session() {
            session.send(BlockStep::Grow(bytes), &[]);
        }
        Ok(())
    }

    /// So many bytes may go `aside`. The snapshot lasts as long as the result.
    pub fn snapshot(&self, aside: Image, room: u64) -> io::Result<Arc<Snapshot>> {
        let mut all = self.hold_writes();
        all.retain(|snapshot| snapshot.strong_count() > 0);
        if all.len() >= MAX_SNAPSHOTS {
            return Err(io::Error::other(format!("{MAX_SNAPSHOTS} commands have one already")));
        }
        let snapshot = Arc::new(Snapshot::new(self.image.clone(), aside, room));
        all.push(Arc::downgrade(&snapshot));
        Ok(snapshot)
    }

    pub fn session(&self) -> Option<Arc<Session>> {
        lock(&self.state).session.clone()
    }

    pub fn note_left(&self, bytes: u64) {
        self.left.store(bytes, Ordering::Relaxed);
    }

    /// Sends blocks as the image has them.
    pub fn repeat(&self, session: &Session, offset: u64, blocks: &mut [u8]) -> io::Result<()> {
        let _held = self.hold_writes();
        self.on_disk(|image| image.read(offset, blocks))?;
        session.send(BlockStep::Write(offset, blocks.len() as u32), blocks);
        Ok(())
    }

    /// The standby has been sent all that it lacked. Flushes wait for it from now on, before any vote can call it current.
    pub fn complete(&self, session: &Session) {
        let _turn = lock(&self.flushing);
        let mut state = lock(&self.state);
        if state.has(session) {
            state.is_strict = true;
            state.sent += 1;
            let number = state.sent;
            drop(state);
            session.send(BlockStep::Complete(number), &[]);
        }
    }

    /// The standby has all writes before this flush on its disk.
    pub fn confirm(&self, session: &Session, number: u64) {
        let mut state = lock(&self.state);
        if !state.has(session) || !state.is_strict || number > state.sent {
            return;
        }
        let (node, term) = (session.node, session.term);
        state.confirmed = number;
        state.missed.confirm((node, term), number);
        if matches!(state.pairing, Pairing::Filling { .. }) {
            self.set_pairing(&mut state, Pairing::Paired { node, term });
        }
        drop(state);
        self.advanced.notify_all();
    }

    /// The connection of a session has ended.
    pub fn lose(&self, session: &Session) {
        let mut state = lock(&self.state);
        if state.has(session) {
            let pairing = state.pairing.without_connection();
            self.part(&mut state, pairing);
        }
    }
}

#[cfg(test)]
mod tests;
