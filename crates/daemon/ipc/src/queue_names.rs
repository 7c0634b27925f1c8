//! Answers mq_open(3) and mq_unlink(3): a name has one POSIX message queue in the whole cluster.
//!
//! The caller's own call does the work if the queue is on its node, or is new. Otherwise the origin makes the call with
//! the caller's rights.

use super::requests::{FindQueue, FoundQueue, QueueIntent};
use super::search::{DECIDE_WITHIN, Decision, ObjectName, Search, pauses};
use crate::queues::Queues;
use dunlin_nest::{Response, shm};
use dunlin_peers::RequestHandlers;
use dunlin_peers::failure::nest_failure;
use dunlin_process::relaying::SharedQueues;
use dunlin_proto::ids::Slot;
use dunlin_sys::ipc::mqueue;
use dunlin_sys::namespace::in_ipc;
use dunlin_tasks::calls::{Call, fail};
use rustix::fs::OFlags;
use rustix::io::Errno;
use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::Arc;

const NAME_MAX: usize = 255;
/// The answer if a queue exists, but cannot be opened on this node.
const OTHERWISE: Errno = Errno::NFILE;

/// The names of this node's queues.
pub struct QueueNames {
    pub search: Arc<Search>,
    pub queues: Arc<Queues>,
}

impl QueueNames {
    pub fn serve(self: &Arc<Self>, handlers: &mut RequestHandlers) {
        handlers.add(self, |this, from, find: FindQueue| {
            let name = ObjectName::Queue(find.name.clone());
            this.search
                .state(&name, find.epochs, |maker, namespace| {
                    this.find(maker, namespace, from, &find)
                })
                .map_err(nest_failure)
        });
    }

    /// Answers a call from another thread.
    pub fn take(self: &Arc<Self>, call: Call) {
        self.search.note(&call);
        let (Ok(Some(_)), Ok(sender)) = (call.ipc_arguments(), call.sender()) else {
            return;
        };
        let this = self.clone();
        call.pass_on(sender.who.uid, fail(OTHERWISE), move |call| {
            if let Err(error) = this.answer(call) {
                tracing::warn!(pid = %sender.process, %error, "a program gets no POSIX message queue");
            }
        });
    }

    fn answer(&self, call: Call) -> io::Result<()> {
        let Some(name) = read_name(&call)? else {
            call.answer(Response::Continue);
            return Ok(());
        };
        let flags = OFlags::from_bits_retain(call.number(1) as u32);
        let (intent, may_create) = match call.nr {
            mqueue::SYS_mq_open => (QueueIntent::Open(flags.bits()), flags.contains(OFlags::CREATE)),
            _ => (QueueIntent::Unlink, false),
        };
        let rights = call.file_rights()?;
        let find = |epochs| FindQueue {
            name: name.clone(),
            intent,
            rights: rights.clone(),
            epochs,
        };
        for pause in pauses(DECIDE_WITHIN) {
            let new = may_create.then(|| ObjectName::Queue(name.clone()));
            let response = match self.search.decide(&call, find, new)? {
                Decision::Create(_reservation) => {
                    return self.search.in_nest(|| self.search.create(call, || exists(&name)));
                }
                Decision::Fail(errno) | Decision::Found(FoundQueue::Failed(errno)) => Response::Errno(errno.max(1)),
                Decision::Found(FoundQueue::Local) => Response::Continue,
                Decision::Found(FoundQueue::Unlinked) => Response::Value(0),
                Decision::Found(FoundQueue::Opened(queue)) => match self.queues.open(&queue, flags) {
                    Err(error) if error.kind() == io::ErrorKind::NotConnected => {
                        std::thread::sleep(pause);
                        continue;
                    }
                    opened => call.install(opened?.as_fd(), true),
                },
            };
            call.answer(response);
            return Ok(());
        }
        Err(io::ErrorKind::TimedOut.into())
    }

    fn find(
        &self,
        maker: Slot,
        namespace: BorrowedFd<'_>,
        from: Slot,
        FindQueue {
            name, intent, rights, ..
        }: &FindQueue,
    ) -> io::Result<Option<FoundQueue>> {
        if from == maker && from == self.search.peers.own() {
            return Ok(self.search.in_nest(|| exists(name))?.then_some(FoundQueue::Local));
        }
        let done = in_ipc(namespace, || {
            let QueueIntent::Open(flags) = intent else {
                return Ok(rights.lend(|| mqueue::unlink(name))?.map(|()| None));
            };
            let flags = OFlags::from_bits_retain(*flags);
            if flags.contains(OFlags::CREATE | OFlags::EXCL) {
                return Ok(Err(if exists(name)? { Errno::EXIST } else { Errno::NOENT }.into()));
            }
            Ok(rights.lend(|| mqueue::open(name, flags))?.map(Some))
        })?;
        let found = done.and_then(|opened| match opened {
            Some(fd) => self
                .queues
                .exports
                .add(maker, fd.as_fd())
                .map(FoundQueue::Opened)
                .map_err(|error| {
                    tracing::warn!(%from, %error, "another node cannot open a POSIX message queue");
                    OTHERWISE.into()
                }),
            None => Ok(FoundQueue::Unlinked),
        });
        match found {
            Ok(found) => Ok(Some(found)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Ok(Some(FoundQueue::Failed(error.raw_os_error().ok_or(error)?))),
        }
    }
}

/// `None` if the kernel will refuse the name.
fn read_name(call: &Call) -> io::Result<Option<Vec<u8>>> {
    let bytes = shm::read_path(call.host()?, call.number(0));
    call.check_waiting()?;
    let name = bytes
        .iter()
        .position(|byte| *byte == 0)
        .map(|end| bytes[..end].to_vec());
    Ok(name.filter(|name| name.len() <= NAME_MAX && shm::is_name(name)))
}

/// Whether the calling thread's IPC namespace has a queue with this name.
fn exists(name: &[u8]) -> io::Result<bool> {
    match mqueue::open(name, OFlags::RDONLY) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(true),
        opened => opened.map(|_| true),
    }
}
