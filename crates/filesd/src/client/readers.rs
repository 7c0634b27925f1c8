//! The threads that read the kernel's requests from one FUSE device. A volume has them only while it is in use.
//!
//! A session of `fuser` begins with FUSE_INIT, and has its threads until their reads fail. So the reads of an idle session are
//! made to fail. The next request starts a new session, which gets the same FUSE_INIT from a socket.

use super::devices::Device;
use super::inbox::{Inbox, SESSION_THREAD};
use super::kernel::Kernel;
use super::{READERS, View};
use crate::reactor::{self, LINGER, RETRY_AFTER};
use dunlin_files::control::FileSet;
use dunlin_files::wire::ROOT;
use dunlin_sys::blocked_readers::{end_reads, redirect};
use fuser::{Config, Session, SessionACL};
use rustix::buffer::spare_capacity;
use rustix::event::PollFlags;
use rustix::net::{AddressFamily, SocketFlags, SocketType, socketpair};
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd, RawFd};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};

/// The room for FUSE_INIT or its reply. Linux refuses a smaller read (FUSE_MIN_READ_BUFFER).
const INIT_BYTES: usize = 8192;

struct Readers {
    view: Arc<View>,
    /// Of the device in its view.
    index: usize,
    device: Arc<OwnedFd>,
    /// The kernel's FUSE_INIT.
    init: Vec<u8>,
}

/// A session that has its threads.
struct Running {
    view: Arc<View>,
    /// The descriptor that they read.
    fd: RawFd,
    /// It keeps that descriptor open.
    _notifier: fuser::Notifier,
}

impl View {
    /// See [`Order::ServeDevice`](dunlin_files::control::Order::ServeDevice). The view ends with its first device.
    pub fn connect(self: &Arc<Self>, device: OwnedFd, number: u64) -> io::Result<()> {
        let readers = self.caches.devices().add(|index| {
            let inbox = Inbox::new(device);
            let readers = Readers {
                view: self.clone(),
                index,
                device: inbox.device.clone(),
                init: read_message(&inbox.device)?,
            };
            let (session, reply) = readers.new_session()?;
            rustix::io::write(&readers, &reply)?;
            let notifier = session.notifier();
            Ok((
                Device {
                    number,
                    notifier,
                    inbox,
                },
                readers,
            ))
        })?;
        match self.set {
            FileSet::Root(_) => reactor::now(SESSION_THREAD, move || readers.run()),
            FileSet::Volume(_) => reactor::on_input(readers, SESSION_THREAD, Readers::run),
        }
        Ok(())
    }
}

impl AsFd for Readers {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.device.as_fd()
    }
}

impl Readers {
    /// A session on the device, and its reply to FUSE_INIT, which the kernel has not got.
    fn new_session(&self) -> io::Result<(Session<Kernel>, Vec<u8>)> {
        let (ours, theirs) = socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None)?;
        rustix::io::write(&ours, &self.init)?;
        let mut config = Config::default();
        config.n_threads = Some(READERS);
        let session = Session::from_fd(Kernel(self.view.clone(), self.index), theirs, SessionACL::All, config)?;
        redirect(session.as_fd(), self.as_fd())?;
        Ok((session, read_message(&ours)?))
    }

    fn run(self) {
        if dunlin_sys::socket::readiness(self.as_fd()).is_ok_and(|it| it as u16 & PollFlags::ERR.bits() != 0) {
            // The file system is gone.
            if self.index == 0 {
                self.view.end_upkeep();
            }
            return;
        }
        if let Err(error) = self.run_session() {
            tracing::error!(set = ?self.view.set, %error, "the calls on these files wait");
            std::thread::sleep(RETRY_AFTER);
        }
        reactor::on_input(self, SESSION_THREAD, Readers::run);
    }

    /// Returns when the volume is idle, or the file system is gone.
    fn run_session(&self) -> io::Result<()> {
        let (view, is_volume) = (&self.view, matches!(self.view.set, FileSet::Volume(_)));
        view.caches.devices().of(ROOT).for_each(|it| it.inbox.forget_readers());
        let (session, _) = self.new_session()?;
        let running = Arc::new(Running {
            view: view.clone(),
            fd: session.as_fd().as_raw_fd(),
            _notifier: session.notifier(),
        });
        if is_volume {
            end_when_idle(Arc::downgrade(&running));
        }
        session.run()
    }
}

fn end_when_idle(session: Weak<Running>) {
    reactor::after(LINGER, "idle check", move || {
        let Some(running) = session.upgrade() else { return };
        // Only the session that has read a request passes on its FUSE_INTERRUPT.
        let may_end = || !running.view.locks.has_waiters();
        let is_idle = !running.view.was_used.swap(false, Ordering::Relaxed) && may_end();
        if !(is_idle && end_reads(running.fd, READERS, may_end)) {
            end_when_idle(session);
        }
    });
}

fn read_message(from: &OwnedFd) -> io::Result<Vec<u8>> {
    let mut message = Vec::with_capacity(INIT_BYTES);
    rustix::io::read(from, spare_capacity(&mut message))?;
    Ok(message)
}
