//! Reads, fills and empties one copy of a maker's objects. Its parts are in the kernel, in the deputy and in the exports.

use crate::queues::Queues;
use crate::requests::IpcItem;
use dunlin_nest::Nest;
use dunlin_nest::deputy::messages::{FromDeputy, IpcSpace, ToDeputy};
use dunlin_proto::ids::Slot;
use dunlin_sys::ipc::mqueue::{self, saved::names};
use dunlin_sys::ipc::saved::ObjectId;
use dunlin_sys::namespace::in_ipc;
use rustix::fs::{OFlags, fstat};
use std::fmt::Display;
use std::io;
use std::os::fd::{AsFd, BorrowedFd};

pub struct Copy<'a> {
    pub nest: &'a Nest,
    pub queues: &'a Queues,
    pub maker: Slot,
    pub space: IpcSpace,
    pub namespace: BorrowedFd<'a>,
}

impl Copy<'_> {
    pub fn is_empty(&self) -> io::Result<bool> {
        let has_none = in_ipc(
            self.namespace,
            || Ok(ObjectId::all()?.is_empty() && names()?.is_empty()),
        )?;
        Ok(has_none && self.queues.exports.of_maker(self.maker).is_empty())
    }

    /// Stops all calls, and passes each item to `send`. The copy stays whole.
    pub fn read(&self, send: impl Fn(IpcItem) -> io::Result<()>) -> io::Result<()> {
        let FromDeputy::Paused(clients) = self.ask(&ToDeputy::Pause(self.space), None)? else {
            return Err(io::ErrorKind::InvalidData.into());
        };
        for id in in_ipc(self.namespace, ObjectId::all)? {
            let saved = in_ipc(self.namespace, || id.save());
            saved.and_then(|it| send(IpcItem::Object(it))).map_err(about(id))?;
        }
        let send_queue = |name, export, fd: BorrowedFd<'_>| match self.ask(&ToDeputy::SaveQueue, Some(fd))? {
            FromDeputy::Queue(saved) => send(IpcItem::Queue { name, export, saved }),
            _ => Err(io::ErrorKind::InvalidData.into()),
        };
        let mut exports = self.queues.exports.of_maker(self.maker);
        for name in in_ipc(self.namespace, names)? {
            let path = format!("/dev/mqueue/{}", name.escape_ascii());
            let fd = in_ipc(self.namespace, || mqueue::open(&name, OFlags::RDWR)).map_err(about(&path))?;
            let stat = fstat(&fd)?;
            let export = exports.iter().position(|it| it.is(&stat));
            let export = export.map(|at| exports.swap_remove(at).queue);
            send_queue(Some(name), export, fd.as_fd()).map_err(about(&path))?;
        }
        for export in exports {
            send_queue(None, Some(export.queue), export.fd.as_fd()).map_err(about("an unlinked POSIX queue"))?;
        }
        // Adjustments need their sets.
        send(IpcItem::Clients(clients))
    }

    pub fn add(&self, item: IpcItem) -> io::Result<()> {
        match item {
            IpcItem::Object(saved) => in_ipc(self.namespace, || saved.restore()),
            IpcItem::Queue {
                export: Some(queue), ..
            } if queue.origin != self.maker => Err(io::ErrorKind::InvalidData.into()),
            IpcItem::Queue { name, export, saved } => {
                let fd = in_ipc(self.namespace, || saved.restore(name.as_deref()))?;
                export.map_or(Ok(()), |queue| self.queues.exports.adopt(queue, fd))
            }
            IpcItem::Clients(clients) => self
                .ask(&ToDeputy::Adopt(self.space, clients), Some(self.namespace))
                .map(drop),
        }
    }

    /// Lets calls go on.
    pub fn resume(&self) -> io::Result<()> {
        self.ask(&ToDeputy::Resume(self.space), None).map(drop)
    }

    pub fn clear(&self) -> io::Result<()> {
        self.queues.exports.release_all(self.maker);
        in_ipc(self.namespace, || {
            ObjectId::all()?.into_iter().try_for_each(ObjectId::remove)?;
            names()?.iter().try_for_each(|name| mqueue::unlink(name))
        })?;
        self.ask(&ToDeputy::Discard(self.space), None).map(drop)
    }

    fn ask(&self, request: &ToDeputy, fd: Option<BorrowedFd<'_>>) -> io::Result<FromDeputy> {
        dunlin_sys::fuse::step();
        self.nest.use_deputy(request, fd)
    }
}

fn about(object: impl Display) -> impl FnOnce(io::Error) -> io::Error {
    move |error| io::Error::other(format!("{object}: {error}"))
}
