//! Repeats the calls that waited at the listeners of a move, in their order and with what was written to them.
//!
//! The blank of the calling process connects, so that SO_PEERCRED names it. If no blank can, the daemon does.

use crate::descriptors::Kit;
use crate::descriptors::unix::call::{AF_UNIX, ids_of, with_descriptors};
use crate::descriptors::unix::callers::{CallingEnd, UnixCaller};
use crate::descriptors::unix::name::{PresentAddress, bind_unreachable};
use crate::descriptors::unix::queues::{Hosts, send_all};
use crate::descriptors::unix::sockets::{Open, Sockets};
use crate::descriptors::unix::{SO_PASSCRED, UnixName, UnixSocket, UnixState, in_network, in_place_of};
use crate::error::RestoreError;
use crate::obstacle::{obstacle, passing};
use crate::relaying::Inode;
use crate::tracee::Tracee;
use dunlin_proto::ids::Pid;
use dunlin_sys::rights::Rights;
use dunlin_sys::script::Script;
use dunlin_sys::socket::unix::hidden::CallerMark;
use dunlin_sys::socket::unix_peer::listen_as;
use dunlin_sys::socket::{STREAM, unix};
use dunlin_sys::{fdpass, nr};
use rustix::fs::{OFlags, fcntl_getfl, fcntl_setfl, fstat};
use rustix::net::sockopt::socket_acceptconn;
use rustix::net::{AddressFamily, SocketFlags, getpeername, socket_with};
use std::collections::BTreeMap;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixDatagram;

/// The source's kernel has checked the caller's permission.
const CAP_DAC_OVERRIDE: u64 = 1 << 1;

/// The sockets that have called and wait, by their inodes on the source.
type Calling<'a> = BTreeMap<u64, &'a Open<'a>>;

/// All descriptions of the move must exist, and all processes must have their users.
pub(super) fn repeat_calls(sockets: &Sockets<'_>, hosts: &Hosts, kit: &Kit<'_>) -> Result<(), RestoreError> {
    let is_calling = |open: &&Open<'_>| open.socket.state == UnixState::Calling;
    let mut calling = Calling::new();
    calling.extend(
        sockets
            .open
            .iter()
            .filter(is_calling)
            .map(|open| (open.socket.inode, open)),
    );
    for listener in sockets.open.iter().filter(|open| !open.socket.callers.is_empty()) {
        let queue = Queue::of(listener, sockets, hosts, kit);
        let filled = queue.and_then(|queue| queue.fill(&mut calling));
        filled.map_err(|error| refused(listener, &error))?;
    }
    match calling.into_values().next() {
        Some(lone) => Err(refused(lone, &io::Error::other("its listener does not move along"))),
        None => Ok(()),
    }
}

fn refused(open: &Open<'_>, error: &io::Error) -> RestoreError {
    let why = format!("the destination cannot repeat a connection that the program has not accepted: {error}");
    let name = open.socket.name.as_ref().map(UnixName::to_string).unwrap_or_default();
    let hint = "try again when the program has accepted it";
    RestoreError::Obstacles(vec![passing(obstacle(open.tracee.pid, "socket", name, why, hint))])
}

/// A new listener that gets its callers.
struct Queue<'a, 'kit> {
    listener: &'a Open<'a>,
    made: &'a OwnedFd,
    address: PresentAddress,
    /// A socket of sock_diag(7) in the listener's network namespace.
    diagnosis: OwnedFd,
    blanks: &'a [&'a Tracee],
    hosts: &'a Hosts,
    kit: &'a Kit<'kit>,
}

/// A caller with its new socket.
struct Call<'a> {
    caller: &'a UnixCaller,
    socket: OwnedFd,
    /// The state of that socket, unless it was closed.
    state: Option<&'a UnixSocket>,
}

impl<'a, 'kit> Queue<'a, 'kit> {
    fn of(listener: &'a Open<'a>, sockets: &'a Sockets<'a>, hosts: &'a Hosts, kit: &'a Kit<'kit>) -> io::Result<Self> {
        let made = listener.made(kit)?;
        Ok(Queue {
            listener,
            made,
            address: PresentAddress::of(made)?,
            diagnosis: unix::diagnosis_beside(made.as_fd())?,
            blanks: &sockets.blanks,
            hosts,
            kit,
        })
    }

    /// Takes its callers out of `calling`.
    fn fill(&self, calling: &mut Calling<'a>) -> io::Result<()> {
        let callers = self.listener.socket.callers.iter();
        let calls = callers.map(|caller| self.prepare(caller, calling));
        let calls = calls.collect::<io::Result<Vec<_>>>()?;
        self.note_copies(&calls)?;
        let mut shown = None;
        for call in calls {
            // A caller sees who has listened last.
            let server = call.state.map(|state| (state.peer_process, state.peer_credentials));
            let server = server
                .or(shown)
                .unwrap_or((None, self.listener.socket.peer_credentials));
            if shown.replace(server) != Some(server) {
                self.listen(server)?;
            }
            self.connect(&call)?;
            let is_stream = self.listener.socket.kind == STREAM;
            send_all(
                &call.caller.queue,
                None,
                (&call.socket, None),
                is_stream,
                self.hosts,
                self.kit,
            )?;
        }
        Ok(())
    }

    fn prepare(&self, caller: &'a UnixCaller, calling: &mut Calling<'a>) -> io::Result<Call<'a>> {
        let CallingEnd::Open(inode) = caller.end else {
            let kind = self.listener.socket.socket_type();
            let new = || socket_with(AddressFamily::UNIX, kind, SocketFlags::CLOEXEC, None);
            return Ok(Call {
                caller,
                socket: in_network(self.listener.tracee, new)?,
                state: None,
            });
        };
        let open = calling.remove(&inode);
        let open = open.ok_or_else(|| io::Error::other("the socket that has called is relayed"))?;
        Ok(Call {
            caller,
            socket: open.made(self.kit)?.try_clone()?,
            state: Some(open.socket),
        })
    }

    /// A listener in a file root outlasts the move. So its node must know which callers to drop if the other node gets the
    /// program: the old ones if it leaves that node, and the new ones if it returns.
    fn note_copies(&self, calls: &[Call<'_>]) -> io::Result<()> {
        let relays = self.kit.relays;
        let name = self.listener.socket.name.as_ref();
        if let Some(original) = name.and_then(|name| name.kept_on(relays.here())) {
            let marks = calls.iter().map(|call| CallerMark::of(call.socket.as_fd()));
            return relays.note_copied_callers(&original, marks.collect::<io::Result<_>>()?);
        }
        let leftovers = Vec::from_iter(calls.iter().filter_map(|call| call.caller.leftover));
        if leftovers.is_empty() {
            return Ok(());
        }
        let original = relays.listener_of(Inode::of(self.made)?);
        relays.note_copied_callers(&original.ok_or(io::ErrorKind::NotConnected)?, leftovers)
    }

    /// The blank of a process, if it still has the user and the group that the other end must see.
    fn blank(&self, pid: Option<Pid>, ids: (u32, u32)) -> Option<&'a Tracee> {
        let blank = self.blanks.iter().copied().find(|blank| Some(blank.pid) == pid);
        blank.filter(|blank| ids_of(blank) == Some(ids))
    }

    /// The program may have shortened the queue since the calls, so it is as long as possible for now.
    fn listen(&self, (server, ids): (Option<Pid>, (u32, u32))) -> io::Result<()> {
        if let Some(blank) = self.blank(server, ids) {
            let listen = |script: &mut Script<'_>, [listener]: [u64; 1]| {
                script.attempt("listen", nr::LISTEN, &[listener, i32::MAX as u64]);
            };
            with_descriptors(blank, [self.made], self.kit, listen).map_err(io::Error::other)?;
            if socket_acceptconn(self.made)? {
                return Ok(());
            }
        }
        listen_as(&in_place_of(ids), self.made)
    }

    fn connect(&self, call: &Call<'_>) -> io::Result<()> {
        let Call { caller, socket, .. } = call;
        if let CallingEnd::Closed(Some(name)) = &caller.end {
            bind_unreachable(socket, name)?;
        }
        // A full queue must not hold up a blank, and SO_PASSCRED would give the socket a name.
        let flags = fcntl_getfl(socket)?;
        let passes = unix::option(socket.as_fd(), SO_PASSCRED)?;
        fcntl_setfl(socket, OFlags::NONBLOCK)?;
        unix::set_option(socket.as_fd(), SO_PASSCRED, 0)?;
        if let Some(blank) = self.blank(Some(caller.process), (caller.rights.user, caller.rights.group)) {
            let connect = &mut || self.connect_by(blank, socket);
            self.kit.relays.calling_locally(blank.host, connect)?;
        }
        if getpeername(socket).is_err() {
            let rights = Rights {
                capabilities: CAP_DAC_OVERRIDE,
                ..caller.rights.clone()
            };
            let address = &self.address;
            rights.run(|| address.connect(socket))?;
        }
        unix::set_option(socket.as_fd(), SO_PASSCRED, passes)?;
        fcntl_setfl(socket, flags)?;
        // The user may control what the blank finds in /proc, and a relay may have bound another socket to the file.
        let listener = unix::relations(self.diagnosis.as_fd(), fstat(self.made)?.st_ino)?;
        match listener.waiting.contains(&fstat(socket)?.st_ino) {
            true => Ok(()),
            false => Err(io::Error::other("another socket has taken the call")),
        }
    }

    /// The socket stays unconnected if the blank has no /proc, or no permission any more.
    fn connect_by(&self, blank: &Tracee, socket: &OwnedFd) -> io::Result<()> {
        let connect = |script: &mut Script<'_>, socket: u64, name: &[u8]| {
            let address = [&AF_UNIX.to_ne_bytes(), name].concat();
            let place = script.bytes(&address);
            script.attempt("connect", nr::CONNECT, &[socket, place.address, address.len() as u64]);
        };
        let done = match &self.address {
            PresentAddress::Abstract(name) => with_descriptors(blank, [socket], self.kit, |script, [socket]| {
                connect(script, socket, name)
            }),
            PresentAddress::File(file) => {
                // A descriptor with O_PATH cannot be installed. So it is received, under the lowest free number.
                let (sending, receiving) = UnixDatagram::pair()?;
                fdpass::send(&sending, b"", &[file.as_fd()], None, false)?;
                let descriptors = [socket, socket, &OwnedFd::from(receiving)];
                with_descriptors(blank, descriptors, self.kit, |script, [lowest, socket, receiving]| {
                    script.call("close", nr::CLOSE, &[lowest]);
                    receive_descriptor(script, receiving);
                    connect(script, socket, format!("/proc/self/fd/{lowest}\0").as_bytes());
                })
            }
        };
        done.map_err(io::Error::other)
    }
}

fn receive_descriptor(script: &mut Script<'_>, socket: u64) {
    /// CMSG_SPACE of one descriptor.
    const CONTROL_BYTES: usize = 24;
    let control = script.space(CONTROL_BYTES);
    // A `struct msghdr` without a name and without buffers.
    let header = [0, 0, 0, 0, control.address, CONTROL_BYTES as u64, 0];
    let header = script.bytes(&header.map(u64::to_ne_bytes).concat());
    script.call("recvmsg", nr::RECVMSG, &[socket, header.address, 0]);
}
