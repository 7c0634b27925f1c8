//! The real engine with the real standby, over loopback.

use super::*;
use crate::image::{BLOCK, Buffer, CHUNK, LARGEST};
use crate::wire::BATCH;
use dunlin_proto::ids::Slot;
use dunlin_transport::Channel;
use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::path::PathBuf;
use std::thread::{self, JoinHandle};

const NODE: Slot = Slot(2);
/// More than one batch, and a last one that is shorter.
const BYTES: u64 = BATCH + 4 * LARGEST as u64;
/// Only a test that fails waits so long.
const PATIENCE: Duration = Duration::from_secs(120);

/// A directory with the two images and the legacy file.
struct Disks(PathBuf);

impl Disks {
    fn new(name: &str) -> Disks {
        // /tmp may be a tmpfs, which has no O_DIRECT before Linux 6.6.
        let path = PathBuf::from(format!("/var/tmp/dunlin-mirror-{}-{name}", std::process::id()));
        std::fs::create_dir(&path).unwrap();
        Disks(path)
    }

    fn image(&self, name: &str) -> Image {
        Image::open(&self.0.join(name), Some(BYTES)).unwrap()
    }

    fn engine(&self) -> Arc<Engine> {
        let legacy = File::create_new(self.0.join("legacy")).unwrap();
        Arc::new(Engine::new(self.image("owner"), legacy).unwrap())
    }

    /// The bytes of an image, which may be in use.
    fn content(&self, name: &str) -> Vec<u8> {
        std::fs::read(self.0.join(name)).unwrap()
    }

    fn assert_equal(&self) {
        assert!(self.content("owner") == self.content("standby"), "the images differ");
    }
}

impl Drop for Disks {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.0);
    }
}

fn connection() -> (TcpStream, TcpStream) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let near = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
    let (far, _) = listener.accept().unwrap();
    near.set_nodelay(true).unwrap();
    far.set_nodelay(true).unwrap();
    (near, far)
}

fn follow(socket: TcpStream, image: Image) -> JoinHandle<io::Error> {
    thread::spawn(move || {
        let Err(error) = crate::standby::follow(&Channel::unencrypted(socket), &image, &|| Ok(()));
        error
    })
}

/// Passes bytes on until one end closes, and returns how many.
fn relay(from: &TcpStream, to: &TcpStream) -> JoinHandle<usize> {
    let mut from = from.try_clone().unwrap();
    let mut to = to.try_clone().unwrap();
    thread::spawn(move || {
        let mut bytes = vec![0; CHUNK];
        let mut total = 0;
        while let Ok(length @ 1..) = from.read(&mut bytes) {
            total += length;
            if to.write_all(&bytes[..length]).is_err() {
                break;
            }
        }
        let _ = to.shutdown(Shutdown::Both);
        total
    })
}

/// A standby behind a relay that counts bytes.
struct Standby {
    socket: TcpStream,
    follower: JoinHandle<io::Error>,
    received: JoinHandle<usize>,
}

impl Standby {
    fn begin(disks: &Disks, engine: &Arc<Engine>, [last_term, term]: [u64; 2]) -> Standby {
        let (owner, upstream) = connection();
        let (downstream, socket) = connection();
        let received = relay(&upstream, &downstream);
        relay(&downstream, &upstream);
        let follower = follow(socket.try_clone().unwrap(), disks.image("standby"));
        let session = Session::new(NODE, term, Channel::unencrypted(owner)).unwrap();
        engine.pair(session, last_term).unwrap();
        Standby {
            socket,
            follower,
            received,
        }
    }

    fn paired(disks: &Disks, engine: &Arc<Engine>, terms: [u64; 2]) -> Standby {
        let standby = Standby::begin(disks, engine, terms);
        await_paired(engine, terms[1]);
        standby
    }

    /// Returns how many bytes it has been sent, once the engine has noticed the end.
    fn cut_off(self, engine: &Engine, term: u64) -> usize {
        self.socket.shutdown(Shutdown::Both).unwrap();
        self.follower.join().unwrap();
        let (pairing, _) = engine.status(Some(Pairing::Paired { node: NODE, term }), PATIENCE);
        assert_eq!(pairing, Pairing::Stalled { term });
        self.received.join().unwrap()
    }
}

fn await_paired(engine: &Engine, term: u64) {
    let (pairing, _) = engine.status(Some(Pairing::Filling { node: NODE, term }), PATIENCE);
    assert_eq!(pairing, Pairing::Paired { node: NODE, term });
}

fn write(engine: &Engine, offset: u64, length: usize, byte: u8) {
    let mut buffer = Buffer::new();
    let blocks = buffer.blocks(length);
    blocks.fill(byte);
    engine.write(offset, blocks).unwrap();
}

fn write_everywhere(engine: &Engine) {
    for (index, offset) in (0..BYTES).step_by(LARGEST).enumerate() {
        write(engine, offset, LARGEST, 1 + index as u8);
    }
}

/// Starts a flush that must wait for the standby of `term`, and checks that only a later term lets it end.
fn assert_flush_waits_for_a_later_term(engine: &Arc<Engine>, term: u64) {
    write(engine, 0, BLOCK, 0xff);
    let flushing = engine.clone();
    let flush = thread::spawn(move || flushing.flush());
    engine.release(term);
    // No event tells that a flush waits. A slow machine can only hide a fault here, and cannot fail the test.
    let stalled = Pairing::Stalled { term };
    assert_eq!(engine.status(Some(stalled), Duration::from_millis(200)).0, stalled);
    assert!(!flush.is_finished(), "the flush has not waited");

    engine.release(term + 1);
    flush.join().unwrap().unwrap();
    assert_eq!(engine.status(None, PATIENCE).0, Pairing::Alone { last_term: term });
}

/// Writes until the fill is over. Like ext4, no two writers have the same block at once. They do share chunks.
fn write_at_random(engine: &Engine, seed: u64, writer: u64, writers: u64) {
    let mut buffer = Buffer::new();
    for round in 0u64.. {
        let random = blake3::hash(&[seed, writer, round].map(u64::to_le_bytes).concat());
        let [low, high, byte, dice, ..] = *random.as_bytes();
        let stripe = u64::from(u16::from_le_bytes([low, high])) % (BYTES / BLOCK as u64 / writers);
        let blocks = buffer.blocks(BLOCK);
        blocks.fill(byte);
        engine
            .write((stripe * writers + writer) * BLOCK as u64, blocks)
            .unwrap();
        if dice < 4 {
            engine.flush().unwrap();
        }
        if round >= 50 && !matches!(engine.status(None, PATIENCE).0, Pairing::Filling { .. }) {
            return;
        }
    }
}

#[test]
fn writes_during_a_fill_leave_equal_images() {
    const WRITERS: u64 = 4;
    for seed in 0..3 {
        let disks = Disks::new("fill");
        let engine = &disks.engine();
        write_everywhere(engine);
        let standby = Standby::begin(&disks, engine, [0, 1]);
        thread::scope(|scope| {
            for writer in 0..WRITERS {
                scope.spawn(move || write_at_random(engine, seed, writer, WRITERS));
            }
        });
        await_paired(engine, 1);
        engine.flush().unwrap();
        disks.assert_equal();
        standby.cut_off(engine, 1);
    }
}

#[test]
fn a_flush_without_its_standby_waits_for_a_later_term() {
    let disks = Disks::new("cut");
    let engine = disks.engine();
    Standby::paired(&disks, &engine, [0, 5]).cut_off(&engine, 5);
    assert_flush_waits_for_a_later_term(&engine, 5);
}

#[test]
fn the_successor_of_a_paired_server_is_stalled() {
    let disks = Disks::new("successor");
    let engine = disks.engine();
    let standby = Standby::paired(&disks, &engine, [0, 5]);
    let image = Image::of(std::os::fd::AsFd::as_fd(&engine.image).try_clone_to_owned().unwrap()).unwrap();
    let successor = Arc::new(Engine::new(image, engine.legacy.try_clone().unwrap()).unwrap());
    assert_eq!(successor.status(None, PATIENCE).0, Pairing::Stalled { term: 5 });
    standby.cut_off(&engine, 5);
    assert_flush_waits_for_a_later_term(&successor, 5);
}

#[test]
fn a_returning_standby_gets_only_what_it_has_missed() {
    let disks = Disks::new("return");
    let engine = disks.engine();
    write_everywhere(&engine);
    let first = Standby::paired(&disks, &engine, [0, 1]).cut_off(&engine, 1);
    assert!(first as u64 > BYTES, "{first} bytes");

    engine.release(2);
    write(&engine, BATCH + BLOCK as u64, BLOCK, 0xff);
    engine.flush().unwrap();
    let second = Standby::paired(&disks, &engine, [1, 2]).cut_off(&engine, 2);
    assert!(second < 2 * CHUNK, "{second} bytes");
    disks.assert_equal();
}

#[test]
fn a_standby_refuses_a_write_beyond_its_image_or_a_too_long_one() {
    let disks = Disks::new("refusal");
    let block = BLOCK as u32;
    for (offset, length, kind) in [
        (BYTES, block, io::ErrorKind::InvalidInput),
        (BYTES - u64::from(block), 2 * block, io::ErrorKind::InvalidInput),
        (0u64.wrapping_sub(block.into()), block, io::ErrorKind::InvalidInput),
        (0, LARGEST as u32 + block, io::ErrorKind::InvalidData),
    ] {
        let (mut owner, socket) = connection();
        let follower = follow(socket, disks.image("standby"));
        owner
            .write_all(&frame::encode(&BlockStep::Write(offset, length)).unwrap())
            .unwrap();
        // A standby that took the step would miss its blocks, which is another error.
        let _ = owner.shutdown(Shutdown::Write);
        assert_eq!(follower.join().unwrap().kind(), kind, "{length} bytes at {offset}");
    }
    assert!(
        disks.content("standby") == vec![0; BYTES as usize],
        "the image has changed"
    );
}
