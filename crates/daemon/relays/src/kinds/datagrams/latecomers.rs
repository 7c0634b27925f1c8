//! Saves the datagrams that local senders bring to a proxy during its freeze. They go to the original after the commit.
//!
//! Such senders reach a socket directly that was bound on their node, and nothing can make them wait.

use super::{Datagrams, has_message};
use crate::relay::proxy::Proxy;
use crate::transfer::{UNUSED, with_room};
use crate::{RETRY_AFTER, Relays, passing};
use dunlin_cluster::relay::Enclosure;
use dunlin_peers::failure::{self, failure};
use dunlin_peers::{RequestHandlers, request, timers};
use dunlin_process::descriptors::{DescriptionKind, Files};
use dunlin_process::files::proc_fd;
use dunlin_process::relaying::{Inode, Role};
use dunlin_proto::control::FailureKind;
use dunlin_proto::ids::Pid;
use dunlin_sys::foothold::take_descriptor;
use dunlin_sys::namespace::open_of_socket;
use dunlin_sys::procfs::{ProcDir, socket_inode};
use dunlin_sys::socket::in_network;
use dunlin_sys::socket::unix::slots::Slots;
use dunlin_sys::socket::unix::{self, Credentials, Waiting};
use dunlin_sys::socket::unix_name::{bind_without_file, file_of, name_of};
use rustix::fs::{MemfdFlags, memfd_create};
use rustix::net::{SocketAddrUnix, bind, getsockname};
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixDatagram;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

/// The pause between looks whether the old copy of the process has closed the socket.
const PAUSE: Duration = Duration::from_millis(1);

/// Has the origin of a relay send these datagrams to its original. Their positions mean nothing.
#[derive(Debug, Serialize, Deserialize)]
struct ForwardDatagrams {
    id: u64,
    list: Vec<Enclosure>,
}

request!(ForwardDatagrams, "relay-forward-datagrams", ());

/// The unconnected datagram proxies of stopped processes.
#[derive(Default)]
pub struct HeldDatagrams(Vec<Held>);

struct Held {
    pause: Pause,
    near: OwnedFd,
    /// The PID of the process on this machine, and the number of its descriptor.
    holder: (i32, i32),
}

/// While it exists, the relay delivers nothing and does not end. So its own unread datagram stays the first in the queue.
struct Pause(Arc<Proxy>);

impl Pause {
    fn set(&self, is_paused: bool) {
        let kind = self.0.kind_as::<Datagrams>();
        kind.inspect(|it| it.is_paused.store(is_paused, SeqCst));
    }
}

impl Drop for Pause {
    fn drop(&mut self) {
        self.set(false);
        self.0.watcher.wake();
    }
}

impl HeldDatagrams {
    /// Adds those of one process, before it is captured.
    pub fn add(&mut self, relays: &Relays, host: i32, files: &Files) {
        for (description, number) in files.descriptions.iter().zip(files.numbers()) {
            if let (DescriptionKind::Relayed(relayed), Some(number)) = (&description.kind, number)
                && relayed.original.role == Role::Datagrams
                && let Ok(near) = take_descriptor(host, number)
                && let Ok(inode) = Inode::of(&near)
                && let Some(proxy) = relays.proxies(|it| it.near == inode && it.is_unconnected()).pop()
            {
                // Processes of the move may share it.
                if let Some(held) = self.0.iter_mut().find(|it| it.pause.0.id == proxy.id) {
                    held.holder = (host, number);
                    continue;
                }
                let (pause, holder) = (Pause(proxy), (host, number));
                pause.set(true);
                self.0.push(Held { pause, near, holder });
            }
        }
    }

    /// The move is committed.
    pub fn leave(&mut self, relays: &Arc<Relays>) {
        for held in self.0.drain(..) {
            let (relays, what) = (relays.clone(), "forwarding the last datagrams of a moved socket");
            let forward = move || failure::log(what, held.forward(&relays));
            failure::log(what, timers::spawn("last datagrams", forward));
        }
    }
}

impl Held {
    /// Later senders get ECONNREFUSED, because the daemon closes the socket last.
    fn forward(self, relays: &Relays) -> io::Result<()> {
        let (proxy, (host, number)) = (&self.pause.0, self.holder);
        let is_open = || {
            let link = ProcDir::process(host).link(&format!("fd/{number}")).unwrap_or_default();
            socket_inode(link.as_os_str().as_encoded_bytes()).map(u64::from) == Some(proxy.near.number)
        };
        let mut pause = PAUSE;
        while is_open() {
            std::thread::sleep(pause);
            pause = RETRY_AFTER.min(pause + PAUSE);
        }
        let relayed = usize::from(has_message(proxy)?);
        let waiting = unix::queue(self.near.as_fd(), false)?;
        drop(self.near);
        let (id, list) = (proxy.id, Vec::from_iter(waiting.into_iter().skip(relayed).map(enclose)));
        if list.is_empty() {
            return Ok(());
        }
        let forwarded = relays.peers.ask(proxy.far_node(), &ForwardDatagrams { id, list });
        forwarded.map_err(io::Error::other)
    }
}

fn enclose(waiting: Waiting) -> Enclosure {
    Enclosure {
        message: waiting.bytes,
        descriptors: waiting.descriptors.len() as u8,
        sender: waiting.credentials.map(|it| (Pid(0), it.uid, it.gid)),
        name: waiting.from,
        ..Enclosure::default()
    }
}

pub(crate) fn serve(relays: &Arc<Relays>, handlers: &mut RequestHandlers) {
    handlers.add(relays, |relays, from, ForwardDatagrams { id, list }| {
        let start = || {
            let export = relays.export(id, from).filter(|it| it.role() == Role::Datagrams);
            let addressee = Addressee::of(&export.ok_or(io::ErrorKind::NotFound)?.fd)?;
            // A full queue gets room only when the asking relay has ended.
            timers::spawn("last datagrams", move || {
                let sent = list.iter().try_for_each(|it| addressee.send(it));
                failure::log("delivering the last datagrams of a moved socket", sent);
            })
        };
        start().map_err(|error| failure(FailureKind::Other, error.to_string(), None))
    });
}

/// Names an original without keeping it open.
struct Addressee {
    network: OwnedFd,
    name: Vec<u8>,
    _file: Option<OwnedFd>,
}

impl Addressee {
    fn of(socket: &OwnedFd) -> io::Result<Addressee> {
        let file = file_of(socket.as_fd()).ok();
        let name = match &file {
            Some(file) => proc_fd(file).into_os_string().into_encoded_bytes(),
            None => name_of(getsockname(socket)?).ok_or(io::ErrorKind::AddrNotAvailable)?,
        };
        Ok(Addressee {
            network: open_of_socket(socket.as_fd())?,
            name,
            _file: file,
        })
    }

    /// Waits for room. The datagram has the name of its sender, unless another socket has that here.
    fn send(&self, datagram: &Enclosure) -> io::Result<()> {
        let socket = in_network(self.network.as_fd(), UnixDatagram::unbound)??;
        let _ = match &datagram.name[..] {
            [] => Ok(()),
            [0, name @ ..] => bind(&socket, &SocketAddrUnix::new_abstract_name(name)?).map_err(io::Error::from),
            path => bind_without_file(socket.as_fd(), path.strip_suffix(&[0]).unwrap_or(path)).map(drop),
        };
        let (_, uid, gid) = datagram.sender.unwrap_or((Pid(0), UNUSED, UNUSED));
        let (dead, sender) = (passing::dead_descriptor()?, Credentials { pid: 0, uid, gid });
        let descriptors = vec![dead.as_fd(); datagram.descriptors.into()];
        let mut slots = Slots::map(&File::from(memfd_create("dunlin-relay", MemfdFlags::CLOEXEC)?), 1)?;
        let (to, bytes) = ((socket.as_fd(), Some(&self.name[..])), &datagram.message);
        with_room(socket.as_fd(), bytes.len(), || {
            loop {
                match slots.send((0, 1), to, bytes, &descriptors, Some(sender)) {
                    Err(error) if error.kind() == io::ErrorKind::WouldBlock => std::thread::sleep(RETRY_AFTER),
                    sent => return sent,
                }
            }
        })
    }
}
