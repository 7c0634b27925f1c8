//! The owner's end of the connection to a standby: it brings that copy up to date, and passes its receipts on.

use crate::engine::Engine;
use crate::image::{Buffer, CHUNK, Digest};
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
use std::time::Duration;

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
        let (session, filled) = (self.clone(), engine.clone());
        let filler = dunlin_sys::threads::spawn("mirror fill", move || {
            if session.fill(&filled, &batches, &theirs).is_err() {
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

    /// Sends the chunks that differ.
    ///
    /// The digests need no lock. A byte that is written during the session reaches both copies anyway, and any other one
    /// does not change.
    fn fill(&self, engine: &Engine, batches: &[Range<u64>], digests: &Receiver<Vec<Digest>>) -> io::Result<()> {
        let mut buffer = Buffer::new();
        let mut left: u64 = batches.iter().map(|batch| batch.end - batch.start).sum();
        for batch in batches {
            engine.note_left(left);
            let length = batch.end - batch.start;
            self.send(BlockStep::Compare(batch.start, length as u32), &[]);
            let ours = engine.on_disk(|image| image.digests(batch.clone(), &mut buffer))?;
            let theirs = digests.recv_timeout(PATIENCE).map_err(io::Error::other)?;
            let differing = Vec::from_iter((0..ours.len()).filter(|chunk| theirs.get(*chunk) != ours.get(*chunk)));
            let runs = differing.chunk_by(|chunk, next| chunk + 1 == *next);
            for chunks in runs.flat_map(|run| run.chunks(CHUNKS_AT_ONCE)) {
                let offset = batch.start + (chunks[0] * CHUNK) as u64;
                engine.repeat(self, offset, buffer.blocks(chunks.len() * CHUNK))?;
            }
            left -= length;
        }
        engine.complete(self);
        Ok(())
    }
}
