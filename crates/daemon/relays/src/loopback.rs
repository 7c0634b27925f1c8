//! What the pump of a TCP proxy does unlike that of a unix socket.

use super::proxy::Proxy;
use dunlin_cluster::relay::{Buffer, End, Near, Next, Side};
use dunlin_sys::sockdiag::{InetSocket, TcpEnd, TcpTotals};
use dunlin_sys::socket::{tcp, unix};
use rustix::net::{connect_unspec, getpeername, getsockname};
use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsFd, OwnedFd};

/// Watches the programs' end. A descriptor of it would keep it open.
pub(super) struct NearEnd {
    diagnosis: OwnedFd,
    /// Its own address and its peer's. `None` if the connection has ended while no daemon was there.
    addresses: Option<(SocketAddr, SocketAddr)>,
    /// As it was when the end was last seen open.
    shutdown: (bool, bool),
    is_closed: bool,
}

impl NearEnd {
    pub fn of(far: &OwnedFd) -> io::Result<NearEnd> {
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
        })
    }

    fn count(&self) -> io::Result<Option<(InetSocket, Option<TcpTotals>)>> {
        self.addresses.map_or(Ok(None), |(local, remote)| {
            TcpEnd::count(self.diagnosis.as_fd(), local, remote)
        })
    }

    /// 0 if the daemon's end has got all that it will get.
    pub fn written(&self) -> io::Result<u64> {
        Ok(self
            .count()?
            .and_then(|(_, totals)| totals)
            .map_or(0, |totals| totals.written))
    }

    /// A closed end is reported once more, so that the origin hears of its last read. Unread bytes there would reset the peer.
    pub fn look(
        &mut self,
        proxy: &Proxy,
        delivered: u64,
        has_no_holder: impl FnOnce() -> bool,
    ) -> io::Result<Option<Near>> {
        let Some((socket, totals)) = self.count()?.filter(|_| !self.is_closed) else {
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
pub(super) fn pass_reset_on(far: &OwnedFd, side: &mut impl Side, next: Next) -> io::Result<()> {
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
