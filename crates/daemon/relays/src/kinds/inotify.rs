//! The inotify instances of programs in a view. See docs/design/relays.md.
//!
//! The instance is on the node of the file root, its [`origin`], and its events are relayed. The daemon answers the program's
//! [`calls`] on the proxy.

mod calls;
mod events;
pub(crate) mod origin;

use crate::Relays;
use crate::relay::Kind;
use crate::relay::carrier::Carrier;
use crate::relay::proxy::Proxy;
use crate::relay::pump::{self, Host};
use crate::relay::record::{ProxyRecord, Store};
use crate::transfer::UNUSED;
use dunlin_cluster::relay::{End, Pump};
use dunlin_process::files::proc_fd;
use dunlin_process::relaying::{Inode, Original, Relaying};
use dunlin_sys::bpf::fields::last_watch_number;
use dunlin_sys::fdcalls::set_next_watch;
use dunlin_sys::procfs::{ProcDir, special};
use dunlin_sys::rights::Rights;
use rustix::fs::inotify::{self, CreateFlags, WatchFlags};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::sync::{Mutex, OnceLock};

#[derive(Default)]
pub(crate) struct Inotify {
    /// An instance on the proxy's node, whose events join those of the original.
    pub local: OnceLock<OwnedFd>,
    /// The highest number of a watch so far, once that is known. It is locked while a watch is added.
    last_watch: Mutex<Option<i32>>,
}

impl Inotify {
    fn set_local(&self, proxy: &Proxy, instance: OwnedFd) -> io::Result<()> {
        proxy.watcher.add(self.local.get_or_init(|| instance))
    }
}

impl Kind for Inotify {
    fn carrier(&self) -> Box<dyn Carrier> {
        Box::new(events::Events)
    }

    fn is_of_file_root(&self) -> bool {
        true
    }

    /// All instances have one inode, and a proxy is nobody's.
    fn shows_owner(&self) -> bool {
        false
    }

    fn attach(&self, proxy: &Proxy, _: ProxyRecord, mut fds: Vec<OwnedFd>) -> io::Result<()> {
        proxy.watcher.add(&proxy.far)?;
        fds.pop().map_or(Ok(()), |local| self.set_local(proxy, local))
    }

    fn save(&self, record: ProxyRecord, store: Store<'_>) -> io::Result<()> {
        store(record, self.local.get().map(AsFd::as_fd).as_slice())
    }

    /// No process on another node has the instance.
    fn demand(&self, host: &mut Host<'_>) -> u64 {
        host.programs.readers.has_program(host.relays).into()
    }

    /// Nobody misses unread events.
    fn end(&self, relays: &Relays, proxy: &Proxy, _: &Pump, end: End) {
        pump::finish(relays, proxy, if end == End::Unread { End::Done } else { end });
    }

    fn is_original(&self, _: &Original, fd: &OwnedFd) -> io::Result<bool> {
        Ok(is_instance(fd))
    }

    /// No call copies events.
    fn gives_copies(&self) -> bool {
        false
    }
}

/// An inotify_add_watch(2) whose file is found.
#[derive(Debug, Serialize, Deserialize)]
struct NewWatch {
    mask: u32,
    /// The number that it gets, unless the file has a watch.
    number: i32,
    rights: Rights,
}

impl NewWatch {
    fn add(&self, instance: &OwnedFd, file: &OwnedFd) -> io::Result<i32> {
        set_next_watch(instance.as_fd(), self.number)?;
        let mask = WatchFlags::from_bits_retain(self.mask) - WatchFlags::DONT_FOLLOW;
        Ok(self
            .rights
            .lend(|| inotify::add_watch(instance, proc_fd(file), mask))??)
    }
}

/// See [`Relaying::connect_watcher`].
pub(crate) fn connect(relays: &Relays, original: &Original, local: Option<OwnedFd>) -> io::Result<OwnedFd> {
    let (near, far) = new_proxy()?;
    let (inode, near) = (
        Inode::of(&near)?,
        relays.connect(original, original.inode.owner, near, far)?,
    );
    if let Some((proxy, local)) = relays.proxies(|it| it.near == inode).pop().zip(local) {
        let kind = proxy.kind_as::<Inotify>().ok_or(io::ErrorKind::InvalidData)?;
        kind.set_local(&proxy, local)?;
        proxy.keep(&relays.nest)?;
    }
    Ok(near)
}

fn is_instance(fd: &OwnedFd) -> bool {
    std::fs::read_link(proc_fd(fd)).is_ok_and(|link| link.as_os_str() == "anon_inode:inotify")
}

/// The pipe is nobody's. So its user cannot open it for writing, and no other kind of pipe has the same [`Inode`].
fn new_proxy() -> io::Result<(OwnedFd, OwnedFd)> {
    let (near, far) = rustix::pipe::pipe_with(rustix::pipe::PipeFlags::CLOEXEC)?;
    rustix::fs::fchown(&far, Some(rustix::fs::Uid::from_raw(UNUSED)), None)?;
    events::write_packets(&far).map(|()| (near, far))
}

/// It counts for the kernel's limits of that user.
fn new_instance(rights: &Rights) -> io::Result<OwnedFd> {
    rights.run(|| Ok(inotify::init(CreateFlags::CLOEXEC)?))
}

/// The highest number of a watch, or 0.
fn last_watch(instance: &OwnedFd) -> io::Result<i32> {
    let marks = special::marks(&ProcDir::own().text(&format!("fdinfo/{}", instance.as_raw_fd()))?)?;
    Ok(marks.iter().map(|mark| mark.number).max().unwrap_or(0))
}

/// The same with the watches that were removed, if the kernel tells.
fn last_number(instance: &OwnedFd) -> io::Result<i32> {
    Ok(last_watch(instance)?.max(last_watch_number(instance.as_fd()).unwrap_or(0)))
}

/// What a program gets for an error.
fn error_number(error: io::Error) -> i32 {
    error.raw_os_error().unwrap_or_else(|| {
        tracing::warn!(%error, "a relayed call of inotify fails");
        Errno::NOMEM.raw_os_error()
    })
}
