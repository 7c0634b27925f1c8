//! Restores a connection to a named unix socket by listen(2) and connect(2).
//!
//! SO_PEERCRED names the process that has listened on one end, and the one that has connected on the other. The kernel
//! takes both from the calls, so the blanks of those processes make them. The listener is used only for that.

use crate::descriptors::Kit;
use crate::descriptors::unix::name::bind_unreachable;
use crate::descriptors::unix::sockets::{Open, Sockets};
use crate::descriptors::unix::{UnixSocket, UnixState};
use crate::descriptors::unix::{in_network, in_place_of};
use crate::error::{During, RestoreError};
use crate::files::proc_fd;
use crate::tracee::Tracee;
use dunlin_proto::ids::Pid;
use dunlin_sys::nr;
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::script::Script;
use dunlin_sys::socket;
use dunlin_sys::socket::unix_name::{APART, bind_without_file};
use rustix::net::sockopt::socket_acceptconn;
use rustix::net::{AddressFamily, SocketAddrUnix, SocketFlags, SocketType, accept_with, socket_with};
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, OwnedFd};

pub(super) const AF_UNIX: u16 = 1;
const WHAT: &str = "connecting unix sockets";

/// Has a blank make the pairs that its process has made as another user. It must still have its privileges.
pub fn make_own_pairs(sockets: &Sockets<'_>, kit: &mut Kit<'_>) -> Result<(), RestoreError> {
    for open in &sockets.open {
        if open.socket.maker == Some(open.tracee.pid) && !kit.common.unix.has(open.socket.inode) {
            kit.common.unix.pair_by(open.tracee, open.socket)?;
        }
    }
    Ok(())
}

/// Makes the missing connections to named sockets, and the pairs whose maker is known. All processes must have their users.
///
/// The daemon makes a call that no blank can make, as one without /proc or one that has changed its user since.
pub fn connect_all(sockets: &Sockets<'_>, kit: &mut Kit<'_>) -> Result<(), RestoreError> {
    let mut all = sockets.by_inode();
    all.retain(|_, open| open.socket.peer_process.is_some());
    let mut apart = None;
    for open in all.values() {
        let socket = open.socket;
        if socket.kind == socket::DATAGRAM || kit.common.unix.called.contains(&socket.inode) {
            continue;
        }
        match (socket.state, &socket.name) {
            (UnixState::Connected(peer), Some(name)) => {
                if let Some(calling) = all.get(&peer) {
                    connect_both(open, calling, &name.address, sockets, &mut apart, kit)?;
                }
            }
            (UnixState::Alone, _) => connect_alone(open, sockets, &mut apart, kit)?,
            (UnixState::Connected(_), None) | (UnixState::Idle | UnixState::Calling | UnixState::Listening(_), _) => {}
        }
    }
    for Open { socket, key, .. } in all.values() {
        let is_pair = socket.name.is_none() && matches!(socket.state, UnixState::Connected(_) | UnixState::Alone);
        if is_pair
            && !kit.common.descriptions.contains_key(key)
            && !kit.common.unix.has(socket.inode)
            && let Some(maker) = sockets
                .blanks
                .iter()
                .find(|blank| Some(blank.pid) == socket.peer_process)
        {
            kit.common.unix.pair_by(maker, socket)?;
        }
    }
    Ok(())
}

fn connect_both(
    accepted: &Open<'_>,
    calling: &Open<'_>,
    name: &[u8],
    sockets: &Sockets<'_>,
    apart: &mut Option<File>,
    kit: &mut Kit<'_>,
) -> Result<(), RestoreError> {
    let pid = accepted.tracee.pid;
    let sides = [calling, accepted].map(|end| Side::seen_by(end.socket, sockets));
    let is_abstract = accepted.socket.is_apart() || calling.socket.is_apart();
    let ends = new_ends(
        accepted.tracee,
        accepted.socket.socket_type(),
        is_abstract.then_some(apart),
    );
    let (near, far) = connect(pid, sides, ends.during(pid, WHAT)?, name, kit)?;
    let ends = [(accepted.socket.inode, near), (calling.socket.inode, far)];
    kit.common.unix.keep(ends).during(pid, "dup")?;
    replace_planned(accepted, kit);
    replace_planned(calling, kit);
    Ok(())
}

/// Makes a connection whose other end is closed, if one of the ends has a name. Nothing shows any more which of them has called.
fn connect_alone(
    open: &Open<'_>,
    sockets: &Sockets<'_>,
    apart: &mut Option<File>,
    kit: &mut Kit<'_>,
) -> Result<(), RestoreError> {
    let socket = open.socket;
    let pid = open.tracee.pid;
    let own_name = socket.name.as_ref().map(|name| &name.address);
    let Some(name) = own_name.or(socket.peer_path.as_ref()) else {
        return Ok(());
    };
    let ends = new_ends(open.tracee, socket.socket_type(), socket.is_apart().then_some(apart)).during(pid, WHAT)?;
    let peer = Side::seen_by(socket, sockets);
    let unseen = Side { blank: None, ..peer };
    let (near, far) = if own_name.is_some() {
        let (accepted, calling) = connect(pid, [unseen, peer], ends, name, kit)?;
        if let Some(peer_name) = &socket.peer_path {
            bind_unreachable(&calling, peer_name).during(pid, WHAT)?;
        }
        (accepted, calling)
    } else {
        let (accepted, calling) = connect(pid, [peer, unseen], ends, name, kit)?;
        (calling, accepted)
    };
    kit.common.unix.keep_alone(socket.inode, near, far);
    replace_planned(open, kit);
    Ok(())
}

/// Has a process get the end that was just made. Its plan may have seen the socket before it was connected or accepted.
fn replace_planned(open: &Open<'_>, kit: &mut Kit<'_>) {
    kit.common.unix.called.insert(open.socket.inode);
    if kit.common.descriptions.contains_key(&open.key) {
        kit.common.renew(open.key);
        kit.common.corrected.insert(open.key);
    }
}

/// Who listens, or who calls.
#[derive(Clone, Copy)]
struct Side<'a> {
    blank: Option<&'a Tracee>,
    /// The effective user and group that the other end must see.
    ids: (u32, u32),
}

impl<'a> Side<'a> {
    /// The side that SO_PEERCRED shows to this end.
    fn seen_by(end: &UnixSocket, sockets: &Sockets<'a>) -> Side<'a> {
        let ids = end.peer_credentials;
        let mut blanks = sockets.blanks.iter().copied();
        let named = blanks.find(|blank| Some(blank.pid) == end.peer_process);
        let blank = named.filter(|blank| ids_of(blank) == Some(ids));
        Side { blank, ids }
    }
}

/// The effective user and group.
pub(super) fn ids_of(tracee: &Tracee) -> Option<(u32, u32)> {
    let status = ProcDir::process(tracee.host).status().ok()?;
    Some((status.uids[1], status.gids[1]))
}

/// A listener and its caller. The program's own listener may have their abstract name, so those are made `apart`: in a
/// network namespace for all of the move.
fn new_ends(holder: &Tracee, kind: SocketType, apart: Option<&mut Option<File>>) -> io::Result<(OwnedFd, OwnedFd)> {
    let new = || {
        socket_with(
            AddressFamily::UNIX,
            kind,
            SocketFlags::CLOEXEC | SocketFlags::NONBLOCK,
            None,
        )
    };
    let both = || Ok((new()?, new()?));
    let network = match apart {
        None => return in_network(holder, both),
        Some(Some(network)) => network,
        Some(none) => none.insert(socket::in_new_network(|| File::open("/proc/thread-self/ns/net"))?),
    };
    Ok(socket::in_network(network.as_fd(), both)??)
}

/// Returns the accepted end, which has this name, and the end that has called.
fn connect(
    pid: Pid,
    [server, client]: [Side<'_>; 2],
    (listener, calling): (OwnedFd, OwnedFd),
    name: &[u8],
    kit: &Kit<'_>,
) -> Result<(OwnedFd, OwnedFd), RestoreError> {
    let (directory, address) = bind_apart(&listener, name).during(pid, WHAT)?;
    if let Some(blank) = server.blank {
        with_descriptors(blank, [&listener], kit, |script, [listener]| {
            script.attempt("listen", nr::LISTEN, &[listener, 0]);
        })?;
    }
    if !socket_acceptconn(&listener).during(pid, WHAT)? {
        in_place_of(server.ids)
            .run(|| Ok(rustix::net::listen(&listener, 0)?))
            .during(pid, WHAT)?;
    }
    if let Some(blank) = client.blank {
        let call = |script: &mut Script<'_>, calling, name: &[u8]| {
            let address = [&AF_UNIX.to_ne_bytes(), name].concat();
            let place = script.bytes(&address);
            script.attempt("connect", nr::CONNECT, &[calling, place.address, address.len() as u64]);
        };
        match &directory {
            Some(directory) => with_descriptors(blank, [&calling, directory], kit, |script, [calling, directory]| {
                call(
                    script,
                    calling,
                    format!("/proc/self/fd/{directory}/{APART}\0").as_bytes(),
                )
            }),
            None => with_descriptors(blank, [&calling], kit, |script, [calling]| call(script, calling, name)),
        }?;
    }
    // The queue has room for one caller. So this fails if another process has called first, through the blank's descriptor.
    if rustix::net::getpeername(&calling).is_err() {
        let call = || Ok(rustix::net::connect(&calling, &address)?);
        in_place_of(client.ids).run(call).during(pid, WHAT)?;
    }
    let accepted = accept_with(&listener, SocketFlags::CLOEXEC).during(pid, WHAT)?;
    rustix::io::ioctl_fionbio(&calling, false).during(pid, WHAT)?;
    Ok((accepted, calling))
}

/// Returns the directory of the hidden file, if the name is a path, and the address for the daemon.
fn bind_apart(listener: &OwnedFd, name: &[u8]) -> io::Result<(Option<OwnedFd>, SocketAddrUnix)> {
    if let [0, name @ ..] = name {
        let address = SocketAddrUnix::new_abstract_name(name)?;
        rustix::net::bind(listener, &address)?;
        return Ok((None, address));
    }
    let directory = bind_without_file(listener.as_fd(), name)?;
    let address = SocketAddrUnix::new(proc_fd(&directory).join(APART))?;
    Ok((Some(directory), address))
}

/// Has a blank make calls with descriptors of ours, and close them. It makes none if its table has no room for them.
pub(super) fn with_descriptors<const N: usize>(
    tracee: &Tracee,
    descriptors: [&OwnedFd; N],
    kit: &Kit<'_>,
    calls: impl FnOnce(&mut Script<'_>, [u64; N]),
) -> Result<(), RestoreError> {
    let (at, installer) = (tracee.foothold.syscall_at, kit.installer);
    let install = |fd: &OwnedFd| {
        let number = installer.install_anywhere(&tracee.leader, at, tracee.pid, fd.try_clone().ok()?, tracee.options);
        number.ok().map(|number| number as u64)
    };
    let numbers: Vec<u64> = descriptors.into_iter().map_while(install).collect();
    let mut script = Script::new(&tracee.foothold.arena);
    if let Ok(all) = <[u64; N]>::try_from(&numbers[..]) {
        calls(&mut script, all);
    }
    for number in numbers {
        script.call("close", nr::CLOSE, &[number]);
    }
    tracee.run(tracee.host, script, WHAT)
}
