//! One file for each [`Kind`] of relay.

pub(crate) mod acceptor;
pub(crate) mod datagrams;
pub(crate) mod fifo;
pub(crate) mod inotify;
mod listener;
mod loopback;
mod packets;
mod run_pipe;
mod terminal;
mod unix;
mod unix_stream;

use crate::relay::Kind;
use dunlin_process::relaying::Role;
use std::sync::Arc;

struct Pipe;

impl Kind for Pipe {}

/// The state for one side of a new relay. `is_of_run` if it carries a standard stream.
pub(crate) fn of(role: Role, is_of_run: bool) -> Arc<dyn Kind> {
    match role {
        Role::Reader | Role::Writer if is_of_run => Arc::<run_pipe::RunPipe>::default(),
        Role::Reader | Role::Writer => Arc::new(Pipe),
        Role::Peer => Arc::<unix_stream::UnixStream>::default(),
        Role::Datagrams => Arc::<datagrams::Datagrams>::default(),
        Role::Packets => Arc::<packets::Packets>::default(),
        Role::Acceptor => Arc::<acceptor::Acceptor>::default(),
        Role::Loopback => Arc::<loopback::Loopback>::default(),
        Role::Listener => Arc::new(listener::Listener),
        Role::Terminal => Arc::new(terminal::Terminal),
        Role::Watcher => Arc::<inotify::Inotify>::default(),
        Role::Door => Arc::<fifo::FifoRendezvous>::default(),
        Role::FifoReader | Role::FifoWriter => Arc::<fifo::Fifo>::default(),
    }
}
