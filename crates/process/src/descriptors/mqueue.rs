//! POSIX message queues, see mq_overview(7).
//!
//! A queue stays at its origin. On other nodes the process has a stand-in (docs/design/ipc.md).

use crate::descriptors::kind::{Captured, Found, Frozen, Kind, Making};
use crate::descriptors::{Look, Refusal};
use crate::error::RestoreError;
use crate::obstacle::{obstacle, passing};
use crate::relaying::QueueRef;
use dunlin_sys::ipc::mqueue;
use rustix::fs::{Mode, OFlags, SeekFrom, open, seek};
use serde::{Deserialize, Serialize};
use std::io;
use std::os::fd::{AsFd, OwnedFd};

/// What a user should know before a process moves with a queue.
pub const NOTE: &str = "its POSIX message queues stay on the node that made them: they end if that node goes down";

/// A description of a queue or of its stand-in.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OpenQueue {
    /// Which it is.
    pub queue: QueueRef,
    /// Makes the state of the freeze differ from the plan, so that [`Kind::change`] is called.
    is_frozen: bool,
}

impl Kind for OpenQueue {
    const CHANGES_UNSEEN: bool = true;

    fn recognizes(look: &Look<'_>) -> io::Result<bool> {
        Ok(look.target().starts_with(b"/") && mqueue::attributes(look.handle()?).is_ok())
    }

    fn capture(look: &Look<'_>) -> Found<Captured<Self>> {
        if !look.around.may_leave_objects() {
            return look.refuse(
                "it is a POSIX message queue, which stays on the node that made it",
                "move the process by `dunlin move`",
            );
        }
        if !look.glimpse.info.locks.is_empty() {
            return look.refuse(
                "it is a POSIX message queue with a file lock",
                "try again when it is unlocked",
            );
        }
        let reader = open(look.link()?, OFlags::NONBLOCK | OFlags::CLOEXEC, Mode::empty())?;
        if mqueue::notified(reader.as_fd())?.is_some_and(|host| look.around.moving.contains(&host)) {
            return look.refuse(
                "it is a POSIX message queue, and a request by mq_notify(3) cannot be moved",
                "keep the process on this node, or let it wait by poll(2) or mq_receive(3)",
            );
        }
        match look.around.relays().queues().refer_to(look.handle()?) {
            Ok(queue) => Ok(Ok(Captured::State(OpenQueue {
                queue,
                is_frozen: false,
            }))),
            Err(error) => look.refuse(
                &format!("it is a POSIX message queue that other nodes cannot use: {error}"),
                "close it, or keep the process on this node",
            ),
        }
    }

    fn recapture(&self, look: &Look<'_>, _: &mut dyn Frozen) -> Found<Captured<Self>> {
        let mut found = Self::capture(look)?;
        if let Ok(Captured::State(open)) = &mut found {
            open.is_frozen = true;
        }
        Ok(found)
    }

    fn make(&self, making: &mut Making<'_, '_>) -> Result<Result<OwnedFd, Refusal>, RestoreError> {
        Ok(making
            .kit
            .relays
            .queues()
            .open(&self.queue, making.flags)
            .map_err(|error| {
                let (pid, hint) = (making.tracee.pid, "try again, or close the queue");
                Box::new(passing(obstacle(
                    pid,
                    "descriptor",
                    "a POSIX message queue",
                    error.to_string(),
                    hint,
                )))
            }))
    }

    /// The process has used the queue since its stand-in was made, and poll(2) must not show it an older state.
    fn change(&self, before: &OpenQueue, making: &mut Making<'_, '_>) -> Result<bool, RestoreError> {
        Ok(self.queue == before.queue && making.kit.relays.queues().refresh(&self.queue).is_ok())
    }

    fn set_offset(&self, fd: &OwnedFd, offset: u64) -> io::Result<()> {
        seek(fd, SeekFrom::Start(offset))?;
        Ok(())
    }
}
