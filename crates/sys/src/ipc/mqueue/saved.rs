//! Copies POSIX message queues from one IPC namespace to another. Nobody may use them meanwhile.

use super::{Attributes, Blocking, QueueOperation, attributes, open_with, set_real_user, unlink};
use crate::ipc::operation::MAX_TEXT_BYTES;
use crate::namespace::detached_mount;
use rustix::fs::{Mode, OFlags, fchmod, fstat};
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;
use std::ffi::CString;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStringExt;

/// So many of the highest user IDs stand for the owners of restored queues.
const UNUSED_USERS: u32 = 1 << 16;

/// A queue as data, without its name.
#[derive(Debug, Serialize, Deserialize)]
pub struct SavedQueue {
    /// A user and a group.
    owner: (u32, u32),
    mode: u32,
    capacity: u64,
    message_bytes: u64,
    /// The outputs of [`QueueOperation::Receive`].
    messages: Vec<ByteBuf>,
}

/// The names of the calling thread's queues. A nest has /dev/mqueue only if its machine has.
pub fn names() -> io::Result<Vec<Vec<u8>>> {
    let mount = detached_mount("mqueue")?;
    let entries = std::fs::read_dir(format!("/proc/self/fd/{}", mount.as_raw_fd()))?;
    entries.map(|entry| Ok(entry?.file_name().into_vec())).collect()
}

impl SavedQueue {
    /// Linux cannot peek at a queue. So this receives all messages and sends them again, and its process must not die.
    pub fn of(queue: BorrowedFd<'_>) -> io::Result<SavedQueue> {
        let (about, stat) = (attributes(queue)?, fstat(queue)?);
        if about.message_bytes > MAX_TEXT_BYTES as u64 {
            return Err(io::Error::other(format!("its mq_msgsize is above {MAX_TEXT_BYTES}")));
        }
        let receive = |_| Some(QueueOperation::Receive(Blocking::Never).attempt(queue).ok()?.1.into());
        let saved = SavedQueue {
            owner: (stat.st_uid, stat.st_gid),
            mode: stat.st_mode,
            capacity: about.capacity,
            message_bytes: about.message_bytes,
            messages: (0..about.messages).map_while(receive).collect(),
        };
        saved.fill(queue)?;
        match saved.messages.len() as u64 == about.messages {
            true => Ok(saved),
            false => Err(io::Error::other("a process outside the nest uses it")),
        }
    }

    /// Whether a queue has its owner and its sizes.
    pub fn is_like(&self, queue: BorrowedFd<'_>) -> io::Result<bool> {
        let (about, stat) = (attributes(queue)?, fstat(queue)?);
        Ok((stat.st_uid, about.capacity, about.message_bytes) == (self.owner.0, self.capacity, self.message_bytes))
    }

    /// Makes the queue. The calling thread gets another real user, so it must end afterwards.
    ///
    /// RLIMIT_MSGQUEUE counts the queues of a real user. That must not be the owner, who could then signal this process.
    /// So each owner has a user that nobody has, counted down from the highest.
    pub fn restore(&self, name: Option<&[u8]>) -> io::Result<OwnedFd> {
        let temporary = format!("dunlin-{:x}", crate::random());
        let path = CString::new(name.unwrap_or(temporary.as_bytes()))?;
        let about = Attributes {
            capacity: self.capacity,
            message_bytes: self.message_bytes,
            ..Attributes::default()
        };
        set_real_user(u32::MAX - 2 - self.owner.0 % UNUSED_USERS)?;
        let queue = open_with(&path, OFlags::CREATE | OFlags::EXCL | OFlags::RDWR, &about)?;
        if name.is_none() {
            unlink(temporary.as_bytes())?;
        }
        std::os::unix::fs::fchown(&queue, Some(self.owner.0), Some(self.owner.1))?;
        fchmod(&queue, Mode::from_raw_mode(self.mode))?;
        self.fill(queue.as_fd()).map(|()| queue)
    }

    fn fill(&self, queue: BorrowedFd<'_>) -> io::Result<()> {
        for message in &self.messages {
            let send = QueueOperation::resend(message).ok_or(io::ErrorKind::InvalidData)?;
            send.attempt(queue)?;
        }
        Ok(())
    }
}
