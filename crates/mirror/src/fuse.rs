//! Shows an image as a FUSE file system whose root is its only file. See fuse(4).
//!
//! The library `fuser` cannot give O_DIRECT the blocks of a request without a copy, and five requests are enough.

use crate::image::{BLOCK, Buffer, LARGEST};
use rustix::io::Errno;
use std::io::{self, IoSlice};
use std::os::fd::BorrowedFd;

const FORGET: u32 = 2;
const GETATTR: u32 = 3;
const OPEN: u32 = 14;
const READ: u32 = 15;
const WRITE: u32 = 16;
const STATFS: u32 = 17;
const RELEASE: u32 = 18;
const FSYNC: u32 = 20;
const INIT: u32 = 26;
const INTERRUPT: u32 = 36;
const BATCH_FORGET: u32 = 42;

/// The sizes of `fuse_in_header`, and of that with `fuse_write_in`.
const HEADER: usize = 40;
const HEADERS: usize = 80;
/// FUSE_BIG_WRITES, FUSE_ASYNC_DIO and FUSE_MAX_PAGES.
const FEATURES: u32 = 1 << 5 | 1 << 15 | 1 << 22;
/// FOPEN_DIRECT_IO, FOPEN_NOFLUSH and FOPEN_PARALLEL_DIRECT_WRITES.
const HOW_OPEN: u32 = 1 | 1 << 5 | 1 << 6;
/// How many requests may wait for the server.
const BACKLOG: u32 = 128;

/// What a loop device needs of its file.
pub(crate) trait Disk {
    fn bytes(&self) -> u64;
    fn read(&self, offset: u64, blocks: &mut [u8]) -> io::Result<()>;
    fn write(&self, offset: u64, blocks: &[u8]) -> io::Result<()>;
    /// Returns when all writes that have ended are durable.
    fn flush(&self) -> io::Result<()>;
}

/// Tells the kernel that the file has grown. No other notification changes the size that it has cached.
pub(crate) fn announce_size(device: BorrowedFd<'_>, bytes: u64) -> io::Result<()> {
    const NOTIFY_STORE: u32 = 4;
    // A store of no bytes, at the new end of the root.
    let message = words(&[40, NOTIFY_STORE, 0, 0, 1, 0, bytes as u32, (bytes >> 32) as u32], 40);
    Ok(rustix::io::write(device, &message).map(drop)?)
}

/// Answers requests until the file system is unmounted.
pub(crate) fn serve(device: BorrowedFd<'_>, disk: &impl Disk) -> io::Result<()> {
    let mut buffer = Buffer::new();
    loop {
        let request = buffer.with_header(HEADERS);
        match rustix::io::read(device, &mut *request) {
            Ok(_) => {}
            Err(Errno::INTR | Errno::NOENT | Errno::AGAIN) => continue,
            Err(Errno::NODEV | Errno::CONNABORTED) => return Ok(()),
            Err(error) => return Err(error.into()),
        }
        let (headers, blocks) = request.split_at_mut(HEADERS);
        let (code, unique) = (u32::from_ne_bytes(field(headers, 4)), field::<8>(headers, 8));
        let offset = u64::from_ne_bytes(field(headers, HEADER + 8));
        let length = u32::from_ne_bytes(field(headers, HEADER + 16));
        let outcome = match code {
            READ => disk.read(offset, &mut blocks[..length as usize]).map(|()| None),
            WRITE => disk
                .write(offset, &blocks[..length as usize])
                .map(|()| Some(words(&[length], 8))),
            FSYNC => disk.flush().map(|()| Some(Vec::new())),
            FORGET | BATCH_FORGET | INTERRUPT => continue,
            other => describe(other, disk.bytes()).map(Some),
        };
        let (error, body) = match &outcome {
            Ok(Some(body)) => (0, &body[..]),
            Ok(None) => (0, &blocks[..length as usize]),
            Err(error) => (-error.raw_os_error().unwrap_or(Errno::IO.raw_os_error()), &[][..]),
        };
        let header = words(&[16 + body.len() as u32, error.cast_unsigned()], 8);
        // This fails only if the kernel has given the request up.
        let _ = rustix::io::writev(device, &[&header, &unique[..], body].map(IoSlice::new));
    }
}

/// The answer to a request that needs no disk.
fn describe(code: u32, bytes: u64) -> io::Result<Vec<u8>> {
    let (block, largest) = (BLOCK as u32, LARGEST as u32);
    let (low, high) = (bytes as u32, (bytes >> 32) as u32);
    Ok(match code {
        INIT => words(
            &[7, 38, 0, FEATURES, BACKLOG | BACKLOG << 16, largest, 0, largest / block],
            64,
        ),
        // They are valid for ever. After the size come the blocks and the times, and then the mode and the links.
        GETATTR => {
            let first = words(&[u32::MAX, 0, 0, 0, 1, 0, low, high], 76);
            [first, words(&[0o100_600, 1, 0, 0, 0, block], 28)].concat()
        }
        OPEN => words(&[0, 0, HOW_OPEN], 16),
        STATFS => [words(&[], 40), words(&[block], 40)].concat(),
        RELEASE => Vec::new(),
        // That includes fallocate(2), by which a discard would free the reserved blocks.
        _ => return Err(Errno::NOSYS.into()),
    })
}

fn field<const N: usize>(bytes: &[u8], at: usize) -> [u8; N] {
    std::array::from_fn(|index| bytes[at + index])
}

/// A structure of this size that begins with these words.
fn words(first: &[u32], size: usize) -> Vec<u8> {
    let mut bytes = Vec::from_iter(first.iter().flat_map(|word| word.to_ne_bytes()));
    bytes.resize(size, 0);
    bytes
}
