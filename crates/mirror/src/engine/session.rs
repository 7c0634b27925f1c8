//! The owner's end of the connection to a standby: it brings that copy up to date, scrubs it, and passes its receipts on.

use crate::control::Scrub;
use crate::engine::Engine;
use crate::fuse::Disk;
use crate::image::{Buffer, CHUNK, Digest, LARGEST};
use crate::wire::{BlockReceipt, BlockStep, MAX_FRAME, SILENT_AFTER};
use dunlin_proto::frame;
use dunlin_proto::ids::Slot;
use dunlin_sys::mutex::lock;
use dunlin_transport::Channel;
use std::convert::Infallible;
use std::io::{self, Write};
use std::net::Shutdown;
use std::ops::Range;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// How long a standby that still beats may take to read a step, or to compare a batch.
const PATIENCE: Duration = Duration::from_secs(60);
/// So many chunks are sent at a time. The programs' writes wait meanwhile.
const CHUNKS_AT_ONCE: usize = 4;

pub(crate) struct Session {
    pub node: Slot,
    pub term: u64,
    channel: Channel,
    /// The bytes of the step that is being sent.
    outgoing: Mutex<Vec<u8>>,
    /// The answers to comparisons, once it runs. Held during one.
    digests: Mutex<Option<Receiver<Vec<Digest>>>>,
    /// The present or the last one.
    pub scrub: Mutex<Option<Scrub>>,
}

impl Session {
    pub fn new(node: Slot, term: u64, channel: Channel) -> io::Result<Arc<Session>> {
        channel.set_read_timeout(Some(SILENT_AFTER))?;
        channel.set_write_timeout(Some(PATIENCE))?;
        Ok(Arc::new(Session {
            node,
            term,
            channel,
            outgoing: Mutex::default(),
            digests: Mutex::default(),
            scrub: Mutex::default(),
        }))
    }

    /// After a failure, no later step arrives either. So no flush confirms a write that was lost.
    pub fn send(&self, step: BlockStep, blocks: &[u8]) {
        let mut outgoing = lock(&self.outgoing);
        outgoing.clear();
        let sent = frame::append(&step, &mut outgoing).and_then(|()| {
            outgoing.extend_from_slice(blocks);
            (&self.channel).write_all(&outgoing)
        });
        if sent.is_err() {
            self.end();
        }
    }

    /// Ends all waits on the connection.
    pub fn end(&self) {
        let _ = self.channel.socket().shutdown(Shutdown::Both);
    }

    /// Returns when the session has ended.
    pub fn run(self: &Arc<Self>, engine: &Arc<Engine>, batches: Vec<Range<u64>>) {
        let (digests, theirs) = sync_channel(1);
        *lock(&self.digests) = Some(theirs);
        let (session, filled) = (self.clone(), engine.clone());
        let filler = dunlin_sys::threads::spawn("mirror fill", move || {
            if session.fill(&filled, &batches).is_err() {
                session.end();
            }
        });
        let Err(error) = filler.and_then(|_| self.listen(engine, &digests));
        tracing::info!(node = %self.node, term = self.term, %error, "the connection to a standby has ended");
        self.end();
        engine.lose(self);
    }

    fn listen(&self, engine: &Engine, digests: &SyncSender<Vec<Digest>>) -> io::Result<Infallible> {
        loop {
            match frame::read_within(&mut &self.channel, MAX_FRAME)? {
                BlockReceipt::Flushed(number) => engine.confirm(self, number),
                BlockReceipt::Digests(some) => digests.try_send(some).map_err(io::Error::other)?,
                BlockReceipt::Beat => {}
            }
        }
    }

    /// The numbers of the chunks in a batch whose digests differ.
    fn compare(&self, engine: &Engine, batch: Range<u64>, buffer: &mut Buffer) -> io::Result<Vec<usize>> {
        let answers = lock(&self.digests);
        self.send(BlockStep::Compare(batch.start, (batch.end - batch.start) as u32), &[]);
        let ours = engine.on_disk(|image| image.digests(batch, buffer))?;
        let answers = answers.as_ref().ok_or(io::ErrorKind::NotConnected)?;
        let theirs = answers.recv_timeout(PATIENCE).map_err(io::Error::other)?;
        Ok(Vec::from_iter(
            (0..ours.len()).filter(|chunk| theirs.get(*chunk) != ours.get(*chunk)),
        ))
    }

    /// Begins to compare both copies whole, unless that is under way. The standby must be paired.
    pub fn begin_scrub(self: &Arc<Self>, engine: &Arc<Engine>) -> io::Result<()> {
        let mut last = lock(&self.scrub);
        if last.is_none_or(|scrub| scrub.left == 0) {
            let (session, scrubbed, bytes) = (self.clone(), engine.clone(), engine.bytes());
            dunlin_sys::threads::spawn("mirror scrub", move || {
                if session.scrub(&scrubbed, bytes).is_err() {
                    session.end();
                }
            })?;
            *last = Some(Scrub {
                left: bytes,
                differing: 0,
            });
        }
        Ok(())
    }

    /// The standby confirms no flush while it compares. So the batches are small, and each is followed by a pause.
    fn scrub(&self, engine: &Engine, bytes: u64) -> io::Result<()> {
        let (mut buffer, mut differing) = (Buffer::new(), 0);
        for start in (0..bytes).step_by(LARGEST) {
            let (began, end) = (Instant::now(), start + LARGEST as u64);
            // A write may have come between the two looks.
            if !self.compare(engine, start..end, &mut buffer)?.is_empty() {
                let _held = engine.hold_writes();
                differing += (self.compare(engine, start..end, &mut buffer)?.len() * CHUNK) as u64;
            }
            *lock(&self.scrub) = Some(Scrub {
                left: bytes - end,
                differing,
            });
            std::thread::sleep(began.elapsed());
        }
        Ok(())
    }

    /// Sends the chunks that differ.
    ///
    /// The digests need no lock. A byte that is written during the session reaches both copies anyway, and any other one
    /// does not change.
    fn fill(&self, engine: &Engine, batches: &[Range<u64>]) -> io::Result<()> {
        let mut buffer = Buffer::new();
        let mut left: u64 = batches.iter().map(|batch| batch.end - batch.start).sum();
        for batch in batches {
            engine.note_left(left);
            let differing = self.compare(engine, batch.clone(), &mut buffer)?;
            let runs = differing.chunk_by(|chunk, next| chunk + 1 == *next);
            for chunks in runs.flat_map(|run| run.chunks(CHUNKS_AT_ONCE)) {
                let offset = batch.start + (chunks[0] * CHUNK) as u64;
                engine.repeat(self, offset, buffer.blocks(chunks.len() * CHUNK))?;
            }
            left -= batch.end - batch.start;
        }
        engine.complete(self);
        Ok(())
    }
}
