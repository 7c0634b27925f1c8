//! A TCP listener that stays with the siblings of a moved process. Nothing is carried: the export only keeps it open.
//!
//! The far end is an epoll set that watches the near end, and so shows whether that is open.

use crate::relay::Kind;
use crate::relay::proxy::Proxy;
use crate::relay::pump::{self, Host};
use dunlin_cluster::relay::{Near, Next};
use dunlin_sys::procfs::ProcDir;
use std::io;
use std::os::fd::AsRawFd;
use std::time::Instant;

pub(super) struct Listener;

impl Kind for Listener {
    fn near(&self, host: &mut Host<'_>) -> io::Result<Option<Near>> {
        let info = ProcDir::own().text(&format!("fdinfo/{}", host.proxy.far.as_raw_fd()))?;
        Ok(info.contains("tfd:").then(Near::default))
    }

    fn retire(&self, _: &mut Host<'_>) -> io::Result<bool> {
        Ok(true)
    }

    fn schedule(&self, _: &Proxy, next: Next, flushed_at: Instant) -> Next {
        pump::poll_for_close(next, flushed_at)
    }

    fn follows_original(&self) -> bool {
        false
    }
}
