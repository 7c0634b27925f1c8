//! A unix socket of the type SOCK_SEQPACKET. It carries messages like a datagram socket, and closes like a stream.

use super::datagrams::has_message;
use super::datagrams::messages::Messages;
use super::terminal;
use super::unix::{self, NearSocket};
use crate::Relays;
use crate::messages::CloseRelay;
use crate::relay::Kind;
use crate::relay::carrier::Carrier;
use crate::relay::export::RelayExport;
use crate::relay::proxy::Proxy;
use crate::relay::pump::Host;
use dunlin_cluster::relay::Near;
use std::io;
use std::sync::Arc;

#[derive(Default)]
pub(super) struct Packets {
    near: NearSocket,
}

impl Kind for Packets {
    fn carrier(&self) -> Box<dyn Carrier> {
        Box::new(Messages::of_connection())
    }

    fn start(self: Arc<Self>, relays: &Relays, proxy: Arc<Proxy>) -> io::Result<()> {
        self.near.start(relays, proxy)
    }

    fn near(&self, host: &mut Host<'_>) -> io::Result<Option<Near>> {
        // A close also frees an unread message, so this comes first.
        let unread = has_message(host.proxy)?.into();
        Ok(self.near.find(host.proxy)?.map(|it| unix::near(&it, unread)))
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
