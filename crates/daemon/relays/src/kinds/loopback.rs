//! A TCP connection: over loopback, or one that was passed to another node.

use crate::Relays;
use crate::messages::CloseRelay;
use crate::readers::Readers;
use crate::relay::Kind;
use crate::relay::carrier::{Carrier, Step};
use crate::relay::export::RelayExport;
use crate::relay::proxy::Proxy;
use crate::relay::pump::{self, Host};
use dunlin_cluster::relay::{Buffer, End, Near, Next, Pump, Side, receipt};
use dunlin_sys::mutex::lock;
use dunlin_sys::sockdiag::{InetSocket, TcpEnd, TcpTotals};
use dunlin_sys::socket::{tcp, unix};
use rustix::io::{Errno, ioctl_fionread};
use rustix::net::sockopt::{set_socket_linger, socket_error, socket_linger, socket_reuseaddr};
use rustix::net::{connect_unspec, getpeername, getsockname};
use std::io;
use std::net::{Shutdown, SocketAddr};
use std::os::fd::{AsFd, OwnedFd};
use std::sync::{Arc, Mutex};
use std::time::Duration;

#[derive(Default)]
pub(super) struct Loopback {
    /// Only the pump uses it.
    near: Mutex<Option<NearEnd>>,
}

impl Kind for Loopback {
    fn carrier(&self) -> Box<dyn Carrier> {
        Box::new(Tcp)
    }

    fn start(self: Arc<Self>, relays: &Relays, proxy: Arc<Proxy>) -> io::Result<()> {
        *lock(&self.near) = Some(NearEnd::of(&proxy.far)?);
        pump::start(relays, Readers::of(proxy.near), proxy)
    }

    fn has_output(&self, proxy: &Proxy) -> bool {
        ioctl_fionread(&proxy.far) != Ok(0)
    }

    fn describe_close(&self, proxy: &Proxy, request: &mut CloseRelay) {
        request.is_reset = is_reset(&proxy.far);
    }

    fn near(&self, host: &mut Host<'_>) -> io::Result<Option<Near>> {
        let (mut near, delivered) = (lock(&self.near), receipt(&mut host.side)?.delivered);
        let near = near.as_mut().ok_or(io::ErrorKind::Unsupported)?;
        near.look(host.proxy, delivered, || {
            host.programs.readers.are_gone_now(host.relays)
        })
    }

    fn written_at_least(&self) -> io::Result<u64> {
        lock(&self.near).as_ref().map_or(Ok(0), NearEnd::written)
    }

    fn after_step(&self, host: &mut Host<'_>, pump: &Pump, next: Next) -> io::Result<()> {
        match pump.is_broken() {
            true => pass_reset_on(&host.proxy.far, &mut host.side, next),
            false => Ok(()),
        }
    }

    fn close_export(&self, relays: &Relays, export: Arc<RelayExport>, request: &CloseRelay) {
        if let Some(is_reset) = request.is_reset {
            dunlin_peers::failure::log("ending a relayed connection", set_reset(&export.fd, is_reset));
        }
        export.close(relays);
    }
}

struct Tcp;

impl Carrier for Tcp {
    /// SPLICE_F_NONBLOCK does not apply to a TCP socket.
    fn take(&mut self, step: &mut Step<'_>, most: u64) -> io::Result<()> {
        match step.turn.waiting()? {
            0 => Ok(()),
            _ => step.turn.take(most),
        }
    }

    fn shut_down(&mut self, step: &mut Step<'_>, how: Shutdown) -> io::Result<()> {
        match how {
            // TCP does not tell the peer of that.
            Shutdown::Read => Ok(()),
            Shutdown::Write | Shutdown::Both => step.turn.shut_down(how),
        }
    }
}

/// See [`CloseRelay::is_reset`]. No call shows the SO_LINGER of the programs' end.
fn is_reset(far: &OwnedFd) -> Option<bool> {
    match socket_error(far).ok()? {
        Ok(()) => (tcp::info(far.as_fd()).ok()?.state == tcp::State::CloseWait).then_some(false),
        Err(error) => (error == Errno::CONNRESET).then_some(true),
    }
}

/// Makes the close of a connection send a reset, or a FIN.
fn set_reset(original: &OwnedFd, is_reset: bool) -> io::Result<()> {
    if is_reset != (socket_linger(original)? == Some(Duration::ZERO)) {
        set_socket_linger(original, is_reset.then_some(Duration::ZERO))?;
    }
    Ok(())
}

/// Watches the programs' end. A descriptor of it would keep it open.
struct NearEnd {
    diagnosis: OwnedFd,
    /// Its own address and its peer's. `None` if the connection has ended while no daemon was there.
    addresses: Option<(SocketAddr, SocketAddr)>,
    /// As it was when the end was last seen open.
    shutdown: (bool, bool),
    is_closed: bool,
    /// Whether it has called a moved server. The kernel counts its SYN as a byte.
    is_caller: bool,
}

impl NearEnd {
    fn of(far: &OwnedFd) -> io::Result<NearEnd> {
        let addresses = || {
            Some((
                getpeername(far).ok()??.try_into().ok()?,
                getsockname(far).ok()?.try_into().ok()?,
            ))
        };
        Ok(NearEnd {
            diagnosis: unix::diagnosis_beside(far.as_fd())?,
            addresses: addresses(),
            shutdown: (false, false),
            is_closed: false,
            // Only a far end that the daemon has accepted has this option.
            is_caller: socket_reuseaddr(far)?,
        })
    }

    fn count(&self) -> io::Result<Option<(InetSocket, Option<TcpTotals>)>> {
        self.addresses.map_or(Ok(None), |(local, remote)| {
            TcpEnd::count(self.diagnosis.as_fd(), local, remote)
        })
    }

    /// 0 if the daemon's end has got all that it will get.
    fn written(&self) -> io::Result<u64> {
        Ok(self
            .count()?
            .and_then(|(_, totals)| totals)
            .map_or(0, |totals| totals.written.saturating_sub(self.is_caller.into())))
    }

    /// A closed end is reported once more, so that the origin hears of its last read. Unread bytes there would reset the peer.
    fn look(
        &mut self,
        proxy: &Proxy,
        delivered: u64,
        has_no_holder: impl FnOnce() -> bool,
    ) -> io::Result<Option<Near>> {
        // In the nest's network, a later connection can have the same addresses.
        let is_it = |socket: &InetSocket| [0, proxy.near.number].contains(&socket.inode.into());
        let Some((socket, totals)) = self.count()?.filter(|it| !self.is_closed && is_it(&it.0)) else {
            return Ok(None);
        };
        let unread = match totals {
            Some(totals) => delivered.saturating_sub(totals.read),
            // A close with unread bytes leaves no socket in TIME_WAIT.
            None => tcp::unacknowledged(proxy.far.as_fd())?.into(),
        };
        self.is_closed = socket.inode == 0;
        if self.is_closed {
            proxy.watcher.wake();
        } else if socket.shutdown != 3 || !has_no_holder() {
            // Without a holder, this is a close that lingers. The process may have moved.
            self.shutdown = (socket.shutdown & 1 != 0, socket.shutdown & 2 != 0);
        }
        Ok(Some(Near {
            unread,
            shutdown: self.shutdown,
        }))
    }
}

/// Resets the proxy of a broken connection when its input is read, or when a program writes. A reset keeps what has arrived.
fn pass_reset_on(far: &OwnedFd, side: &mut impl Side, next: Next) -> io::Result<()> {
    let is_due = next == Next::Never(End::Done) || side.waiting()? > 0 && side.length(Buffer::Receive)? == 0;
    // After a program's own FIN, that of the peer also breaks the original.
    if is_due
        && matches!(
            tcp::info(far.as_fd())?.state,
            tcp::State::Established | tcp::State::FinWait1 | tcp::State::FinWait2
        )
    {
        connect_unspec(far)?;
    }
    Ok(())
}
