//! The threads that copy between a pipe or terminal and the run's other nodes.

use super::{End, Input, Port};
use crate::streams::PIECE_BYTES;
use dunlin_proto::stream::StreamKind;
use dunlin_sys::mutex::{IgnorePoison, lock};
use rustix::event::{PollFd, PollFlags, poll};
use rustix::io::Errno;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::atomic::Ordering;

impl Port {
    pub(super) fn read_output(&self) {
        while self.side.wait_for_room() {
            let Some(far) = self.far() else { return };
            if self.await_ready(far.as_fd(), PollFlags::IN) {
                return;
            }
            let reading = lock(&self.reading);
            let read = self.read_piece(&far);
            drop(reading);
            match read {
                Ok(_) => {}
                Err(Errno::PIPE) if !self.closed.load(Ordering::Acquire) && self.side.unused(self) => {}
                Err(Errno::PIPE) => break,
                Err(e) => {
                    tracing::warn!("{:?} of a run: {e}", self.stream);
                    break;
                }
            }
        }
    }

    /// Reads one piece and passes it on. Returns `None` if there is nothing to read now, and EPIPE if there will be
    /// nothing.
    pub(super) fn read_piece(&self, far: &OwnedFd) -> Result<Option<usize>, Errno> {
        let mut buffer = vec![0u8; PIECE_BYTES];
        match rustix::io::read(far, &mut buffer) {
            // Reading a terminal's master fails with EIO when no process has the slave open.
            Ok(0) | Err(Errno::IO) => Err(Errno::PIPE),
            Ok(read) => {
                self.side.output(self.stream, &buffer[..read]);
                Ok(Some(read))
            }
            Err(Errno::AGAIN | Errno::INTR) => Ok(None),
            Err(e) => Err(e),
        }
    }

    pub(super) fn write_input(&self) {
        loop {
            let mut input = lock(&self.input);
            let idle = |i: &Input| i.held || (i.queue.is_empty() && i.end != End::Asked);
            while !self.closed.load(Ordering::Acquire) && idle(&input) {
                input = self.input_changed.wait(input).ignore_poison();
            }
            if self.closed.load(Ordering::Acquire) {
                return;
            }
            if input.queue.is_empty() {
                input.end = End::Shown;
                if self.stream == StreamKind::Stdin {
                    // The near end that we keep is only a reader. So without the far end, readers see the end.
                    *lock(&self.far) = None;
                    drop(input);
                    self.side.input_ended();
                }
                continue;
            }
            drop(input);
            match self.far() {
                Some(far) if !self.await_ready(far.as_fd(), PollFlags::OUT) => self.write_piece(&far),
                Some(_) => return,
                // The pipe could not be opened for writing again after its end was shown.
                None => lock(&self.input).held = true,
            }
        }
    }

    fn write_piece(&self, far: &OwnedFd) {
        let _reporting = lock(&self.reporting);
        let mut input = lock(&self.input);
        if input.held {
            return;
        }
        let piece: Vec<u8> = input.queue.iter().take(PIECE_BYTES).copied().collect();
        let taken = match rustix::io::write(far, &piece) {
            Ok(written) => written,
            Err(Errno::AGAIN | Errno::INTR) => 0,
            // There are no readers. They may have moved, and will want the input on their new node.
            Err(_) => {
                input.held = true;
                0
            }
        };
        input.queue.drain(..taken);
        drop(input);
        if taken > 0 {
            self.side.taken(taken);
        }
    }

    /// Waits until `fd` is ready. Returns `true` if the port was closed meanwhile.
    fn await_ready(&self, fd: BorrowedFd<'_>, what: PollFlags) -> bool {
        let mut polled = [
            PollFd::from_borrowed_fd(fd, what),
            PollFd::new(&self.wake, PollFlags::IN),
        ];
        match poll(&mut polled, None) {
            Ok(_) | Err(Errno::INTR) => self.closed.load(Ordering::Acquire),
            Err(e) => {
                tracing::error!("waiting for a stream: {e}");
                true
            }
        }
    }
}

/// Takes everything out of a pipe with one call. A program that reads at the same time gets what was before, or what
/// comes after, and never a part from the middle.
pub(super) fn take_all(pipe: BorrowedFd<'_>, into: &mut Vec<u8>) -> io::Result<()> {
    let mut buffer = vec![0u8; rustix::pipe::fcntl_getpipe_size(pipe)?];
    match rustix::io::retry_on_intr(|| rustix::io::read(pipe, &mut buffer)) {
        Ok(read) => into.extend(&buffer[..read]),
        Err(Errno::AGAIN) => {}
        Err(e) => return Err(e.into()),
    }
    Ok(())
}
