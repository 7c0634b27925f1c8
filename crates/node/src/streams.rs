//! The standard streams of programs that `dunlin run` has started, also of those that have moved.
//!
//! Each run has an *origin*: the node where it was started, and where its caller is. There, [`origin`] holds the
//! streams of the run. On any other node, a [`relay`] carries the bytes of one stream between the programs and the
//! origin. [`port`] is the local pipe or terminal of a stream, and [`outbox`] keeps a run's output in order.
//!
//! While both daemons live, no byte of a stream is lost, doubled or reordered, even if the connection between them
//! breaks. All queues have limits. A move that settles a stream never waits for the reader of the run's output.

pub mod logs;
pub mod origin;
pub mod outbox;
pub mod port;
pub mod relay;
pub mod runs;
pub mod terminal;
#[cfg(test)]
mod tests;

use dunlin_proto::stream::StreamKind;
use rustix::io::Errno;
use std::io;
use std::os::fd::BorrowedFd;

/// The size limit of one piece of a stream.
pub const PIECE_BYTES: usize = 64 << 10;

/// Receives what happens at a [`port::Port`].
pub trait Side: Send + Sync {
    /// Waits until more output is wanted. Returns `false` if none will ever be wanted again.
    fn wait_for_room(&self) -> bool;
    /// Takes output, whether it was wanted or not. Never blocks.
    fn output(&self, stream: StreamKind, bytes: &[u8]);
    /// The port has written so many bytes of input to the program's pipe or terminal.
    fn taken(&self, bytes: usize);
    /// All input has been written, and then the writing end was closed. Every other copy of the writing end must be
    /// closed too, because otherwise the program does not see the end.
    fn input_ended(&self);
    /// No process has the near end open. Returns `true` if the stream goes on, because a process has it open by now, or
    /// may have later.
    fn unused(&self, port: &port::Port) -> bool;
}

/// Reads everything that is there now.
fn read_all(fd: BorrowedFd<'_>, into: &mut Vec<u8>) -> io::Result<()> {
    let mut buffer = vec![0u8; PIECE_BYTES];
    loop {
        match rustix::io::read(fd, &mut buffer) {
            Ok(0) | Err(Errno::AGAIN) => return Ok(()),
            Ok(read) => into.extend(&buffer[..read]),
            Err(Errno::INTR) => {}
            Err(e) => return Err(e.into()),
        }
    }
}
