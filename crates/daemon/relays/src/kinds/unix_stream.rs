//! A unix stream. Its bytes are spliced, except those that were sent with descriptors.

use super::terminal;
use super::unix::courier::{Courier, Delivery};
use super::unix::{self, NearSocket};
use crate::Relays;
use crate::messages::CloseRelay;
use crate::relay::Kind;
use crate::relay::carrier::{Carrier, Step};
use crate::relay::export::RelayExport;
use crate::relay::proxy::Proxy;
use crate::relay::pump::Host;
use crate::transfer::check_socket_counts;
use dunlin_cluster::relay::{Chunk, Enclosure, Enclosures, Near, Side, receipt, taken};
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::socket::unix::{has_descriptors, peek_stream};
use rustix::io::ioctl_fionread;
use std::collections::VecDeque;
use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileExt;
use std::sync::Arc;

#[derive(Default)]
pub(super) struct UnixStream {
    near: NearSocket,
}

impl Kind for UnixStream {
    fn carrier(&self) -> Box<dyn Carrier> {
        Box::new(Stream {
            courier: Courier::of_stream(),
            incoming: VecDeque::new(),
            info: None,
        })
    }

    fn check_kernel(&self) -> io::Result<()> {
        check_socket_counts()
    }

    fn start(self: Arc<Self>, relays: &Relays, proxy: Arc<Proxy>) -> io::Result<()> {
        self.near.start(relays, proxy)
    }

    fn has_output(&self, proxy: &Proxy) -> bool {
        ioctl_fionread(&proxy.far) != Ok(0)
    }

    fn near(&self, host: &mut Host<'_>) -> io::Result<Option<Near>> {
        Ok(self.near.find(host.proxy)?.map(|it| unix::near(&it, it.unread.into())))
    }

    fn before_bytes(&self, relays: &Relays, proxy: &Proxy) {
        terminal::catch_up(relays, proxy);
    }

    fn describe_close(&self, proxy: &Proxy, request: &mut CloseRelay) {
        request.has_read_all = unix::has_read_all(proxy);
    }

    fn close_export(&self, relays: &Relays, export: Arc<RelayExport>, request: &CloseRelay) {
        unix::close(relays, &export, request);
    }
}

struct Stream {
    courier: Courier,
    /// What the other side has told last.
    incoming: VecDeque<Enclosure>,
    /// The socket's file in /proc/self/fdinfo.
    info: Option<File>,
}

impl Stream {
    /// How many bytes wait. `None` if any has descriptors.
    fn plain_bytes(&mut self, step: &mut Step<'_>) -> io::Result<Option<u64>> {
        let open = || File::open(ProcDir::own().path(&format!("fdinfo/{}", step.turn.end.as_raw_fd())));
        let (info, mut text) = (self.info.take().map_or_else(open, Ok)?, [0; 256]);
        let waiting = step.turn.waiting()?;
        let length = self.info.insert(info).read_at(&mut text, 0)?;
        Ok((!has_descriptors(&String::from_utf8_lossy(&text[..length]))).then_some(waiting))
    }
}

impl Carrier for Stream {
    fn resume(&mut self, step: &mut Step<'_>) -> io::Result<()> {
        self.courier.settle(step)
    }

    fn tell(&mut self, step: &mut Step<'_>) -> io::Result<Option<Enclosures>> {
        let list = step.in_exchange()?.passed_fds.of(step.id);
        Ok((!list.is_empty()).then(|| Enclosures {
            list,
            ..Enclosures::default()
        }))
    }

    fn hear(&mut self, step: &mut Step<'_>, told: &Enclosures, delivered: u64) -> io::Result<bool> {
        self.incoming = told.list.clone().into();
        self.courier.confirm(step, delivered).map(|()| false)
    }

    fn take(&mut self, step: &mut Step<'_>, most: u64) -> io::Result<()> {
        let passed_fds = &step.in_exchange()?.passed_fds;
        // Another reader may have taken the bytes whose descriptors were held.
        if !passed_fds.of(step.id).is_empty() {
            let position = taken(&mut step.turn)?;
            passed_fds.release(step.id, position..position + 1)?;
        }
        let length = match self.plain_bytes(step)? {
            Some(length) => length,
            None => match peek_stream(step.turn.end)? {
                Some((0, first)) => {
                    let place @ (_, length) = (taken(&mut step.turn)?, first.bytes.len() as u64);
                    self.courier.hold(step, place, first.descriptors).map(|()| length)?
                }
                found => found.map_or(0, |(start, _)| start as u64),
            },
        };
        step.turn.take(most.min(length))
    }

    fn peek(&mut self, step: &mut Step<'_>, skip: u64) -> io::Result<Vec<Chunk>> {
        if let Some(length) = self.plain_bytes(step)? {
            return step.turn.peek_up_to(length as usize, skip);
        }
        step.in_exchange()?;
        let Some((start, first)) = peek_stream(step.turn.end)? else {
            return Ok(Vec::new());
        };
        let place = (
            taken(&mut step.turn)? + start as u64,
            (first.bytes.len() - start) as u64,
        );
        self.courier.hold(step, place, first.descriptors)?;
        step.turn.peek_up_to(first.bytes.len(), skip)
    }

    fn deliver(&mut self, step: &mut Step<'_>, is_urgent: bool) -> io::Result<bool> {
        // Any byte that an earlier daemon has accepted may have descriptors.
        if self.courier.confirmed.is_none() {
            return Ok(true);
        }
        while let Some(next) = self.incoming.front() {
            if let Some(before) = next.position.checked_sub(receipt(&mut step.turn)?.delivered) {
                let is_read = step.turn.deliver_up_to(before as usize, is_urgent)?;
                let now = receipt(&mut step.turn)?;
                if now.delivered < next.position || now.has_room() {
                    return Ok(is_read);
                }
                let mut bytes = step.turn.undelivered()?;
                bytes.truncate(next.length as usize);
                match self
                    .courier
                    .send(step, (step.turn.end, None), next, &bytes, is_urgent)?
                {
                    Delivery::Done => {}
                    other => return Ok(other == Delivery::Full),
                }
            }
            self.incoming.pop_front();
        }
        step.turn.deliver(is_urgent)
    }
}
