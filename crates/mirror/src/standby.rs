//! Applies the owner's writes to the second copy.

use crate::image::{Buffer, Image, LARGEST};
use crate::wire::{BATCH, BEAT_EVERY, BlockReceipt, BlockStep, MAX_FRAME, SILENT_AFTER};
use dunlin_proto::frame;
use dunlin_proto::mirrors::MIRROR_BYTES;
use dunlin_sys::mutex::lock;
use dunlin_transport::Channel;
use std::convert::Infallible;
use std::io::{self, Read, Write};
use std::net::Shutdown;
use std::sync::Mutex;
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::time::{Duration, Instant};

/// A step that takes longer means that the disk hangs. The beats end then.
const LONGEST_STEP: Duration = Duration::from_secs(20);

struct Standby<'a> {
    channel: &'a Channel,
    image: &'a Image,
    /// Held while a receipt is sent.
    telling: Mutex<()>,
    busy_since: Mutex<Option<Instant>>,
}

/// Follows the owner until the connection ends or the disk fails. `note_whole` stores that the image is a whole copy.
pub fn follow(connection: &Channel, image: &Image, note_whole: &dyn Fn() -> io::Result<()>) -> io::Result<Infallible> {
    connection.set_read_timeout(None)?;
    connection.set_write_timeout(Some(SILENT_AFTER))?;
    let standby = Standby {
        channel: connection,
        image,
        telling: Mutex::default(),
        busy_since: Mutex::default(),
    };
    std::thread::scope(|scope| {
        let (_working, has_ended) = channel();
        let standby = &standby;
        let heart = std::thread::Builder::new().name("mirror beats".into());
        heart.spawn_scoped(scope, move || standby.beat(&has_ended))?;
        let ended = standby.obey(note_whole);
        let _ = connection.socket().shutdown(Shutdown::Both);
        ended
    })
}

impl Standby<'_> {
    fn beat(&self, has_ended: &Receiver<()>) {
        while has_ended.recv_timeout(BEAT_EVERY) == Err(RecvTimeoutError::Timeout) {
            let hangs = lock(&self.busy_since).is_some_and(|since| since.elapsed() > LONGEST_STEP);
            if hangs || self.tell(&BlockReceipt::Beat).is_err() {
                let _ = self.channel.socket().shutdown(Shutdown::Both);
                return;
            }
        }
    }

    fn tell(&self, receipt: &BlockReceipt) -> io::Result<()> {
        let _turn = lock(&self.telling);
        let mut channel = self.channel;
        channel.write_all(&frame::encode(receipt)?)
    }

    fn obey(&self, note_whole: &dyn Fn() -> io::Result<()>) -> io::Result<Infallible> {
        let (mut buffer, mut channel) = (Buffer::new(), self.channel);
        loop {
            let step = frame::read_within(&mut channel, MAX_FRAME)?;
            *lock(&self.busy_since) = Some(Instant::now());
            match step {
                BlockStep::Write(offset, length) if length as usize <= LARGEST => {
                    let blocks = buffer.blocks(length as usize);
                    self.image.check(offset, blocks.len())?;
                    channel.read_exact(blocks)?;
                    self.image.write(offset, blocks)?;
                }
                BlockStep::Compare(offset, length) if u64::from(length) <= BATCH => {
                    self.image.check(offset, length as usize)?;
                    let digests = self.image.digests(offset..offset + u64::from(length), &mut buffer)?;
                    self.tell(&BlockReceipt::Digests(digests))?;
                }
                BlockStep::Flush(number) => {
                    self.image.sync()?;
                    self.tell(&BlockReceipt::Flushed(number))?;
                }
                BlockStep::Complete(number) => {
                    self.image.sync()?;
                    note_whole()?;
                    self.tell(&BlockReceipt::Flushed(number))?;
                }
                BlockStep::Grow(bytes) if (self.image.bytes()..=*MIRROR_BYTES.end()).contains(&bytes) => {
                    self.image.resize(bytes)?
                }
                BlockStep::Write(..) | BlockStep::Compare(..) | BlockStep::Grow(_) => {
                    return Err(io::ErrorKind::InvalidData.into());
                }
            }
            *lock(&self.busy_since) = None;
        }
    }
}
