//! Restores a connection to a named unix socket by listen(2) and connect(2).
//!
//! SO_PEERCRED names the process that has listened on one end, and the one that has connected on the other. The kernel
//! takes both from the calls, so the blanks of those processes make them. The listener is used only for that.

use crate::descriptors::Kit;
use crate::descriptors::unix::make::Sockets;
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
use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, OwnedFd};

const AF_UNIX: u16 = 1;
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
    let mut missing: BTreeMap<u64, (&Tracee, &UnixSocket)> = BTreeMap::new();
    for open in &sockets.open {
        if open.socket.peer_process.is_some() && !kit.common.descriptions.contains_key(&open.key) {
            missing.entry(open.socket.inode).or_insert((open.tracee, open.socket));
        }
    }
    let mut apart = None;
    for (server, accepted) in missing.values() {
        let (UnixState::Connected(peer), Some(name)) = (accepted.state, &accepted.name) else {
            continue;
        };
        let Some((_, calling)) = missing.get(&peer).filter(|_| !kit.common.unix.has(accepted.inode)) else {
            continue;
        };
        let named_by = |end: &UnixSocket| {
            let named = sockets
                .blanks
                .iter()
                .copied()
                .find(|tracee| Some(tracee.pid) == end.peer_process);
            let ids = end.peer_credentials;
            let blank = named.filter(|tracee| ids_of(tracee) == Some(ids));
            Side { blank, ids }
        };
        let sides = [named_by(calling), named_by(accepted)];
        let is_abstract = [accepted, calling].iter().any(|end| end.is_apart());
        let ends =
            new_ends(server, accepted.socket_type(), is_abstract.then_some(&mut apart)).during(server.pid, WHAT)?;
        let (near, far) = connect(server.pid, sides, ends, &name.address, kit)?;
        let kept = kit.common.unix.keep([(accepted.inode, near), (peer, far)]);
        kept.during(server.pid, "dup")?;
    }
    for (_, socket) in missing.values() {
        let is_pair = socket.name.is_none() && matches!(socket.state, UnixState::Connected(_) | UnixState::Alone);
        if is_pair
            && !kit.common.unix.has(socket.inode)
            && let Some(maker) = sockets.blanks.iter().find(|it| Some(it.pid) == socket.peer_process)
        {
            kit.common.unix.pair_by(maker, socket)?;
        }
    }
    Ok(())
}

/// Who listens, or who calls.
struct Side<'a> {
    blank: Option<&'a Tracee>,
    /// The effective user and group that the other end must see.
    ids: (u32, u32),
}

/// The effective user and group.
fn ids_of(tracee: &Tracee) -> Option<(u32, u32)> {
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
fn with_descriptors<const N: usize>(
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
