//! [`RelaysSubsystem`] builds the parts of this crate, and ties them into the life of the daemon.

use crate::Relays;
use crate::streams::{self, Streams, Terminals};
use dunlin_peers::RequestHandlers;
use dunlin_process::relaying::{Inode, Role, SharedQueues};
use dunlin_process::terminal::proxy::proxy_device;
use dunlin_proto::control::Failure;
use dunlin_runs::RunsSubsystem;
use dunlin_runs::catalog::Catalog;
use dunlin_storage::StorageSubsystem;
use dunlin_tasks::Tasks;
use dunlin_tasks::calls::Handler;
use dunlin_tasks::lifecycle::{Dependency, Evacuation, Inquiry, OpenObject, Phase, RemoteObjects, Subsystem};
use std::io;
use std::sync::Arc;
use std::time::Duration;

/// Carries the bytes of pipes, unix sockets and terminals between nodes.
pub struct RelaysSubsystem {
    catalog: Arc<Catalog>,
    /// The pipes and sockets that processes on several nodes use.
    pub relays: Arc<Relays>,
    /// The pipes of all runs.
    pub streams: Arc<Streams>,
    /// The terminals of all runs.
    pub terminals: Arc<Terminals>,
}

impl RelaysSubsystem {
    /// Takes over the relays of an earlier daemon. Their proxies stand still until the start.
    pub fn new(
        tasks: &Arc<Tasks>,
        runs: &RunsSubsystem,
        storage: &StorageSubsystem,
        queues: Arc<dyn SharedQueues + Send + Sync>,
    ) -> io::Result<Arc<RelaysSubsystem>> {
        let relays = Relays::restore(tasks, tasks.exports.clone(), queues, storage.roots.clone())?;
        let (streams, terminals) = streams::build(tasks, runs, relays.clone());
        Ok(Arc::new(RelaysSubsystem {
            catalog: runs.catalog.clone(),
            relays,
            streams,
            terminals,
        }))
    }
}

impl Subsystem for RelaysSubsystem {
    fn call_handlers(&self) -> io::Result<Vec<Handler>> {
        Ok(vec![self.relays.watch_handler()])
    }

    fn serve(&self, handlers: &mut RequestHandlers) {
        self.relays.serve_peers(handlers);
        self.streams.serve_peers(handlers);
        self.terminals.serve_peers(handlers);
    }

    fn start(&self) -> io::Result<()> {
        self.relays.resume()?;
        self.terminals.start()
    }

    fn remote_objects(&self, _: Inquiry, all: &mut RemoteObjects) {
        for (inode, original, is_stream) in self.relays.originals() {
            let what = match original.role {
                _ if is_stream => Dependency::Streams,
                Role::Reader | Role::Writer | Role::Terminal => Dependency::Pipes,
                Role::Peer | Role::Datagrams | Role::Packets | Role::Loopback | Role::Listener | Role::Acceptor => {
                    Dependency::Sockets
                }
                Role::Watcher | Role::Door | Role::FifoReader | Role::FifoWriter => Dependency::Files,
            };
            let terminal = Inode::terminal(inode).map(|(device, _)| OpenObject::Terminal(device, proxy_device()));
            all.insert(terminal.unwrap_or(OpenObject::Inode(inode)), (original.origin, what));
        }
        for ((device, number), run) in self.terminals.devices() {
            if !self.catalog.get(run).is_some_and(|row| row.is_spread) {
                all.insert(OpenObject::Terminal(device, number), (run.origin, Dependency::Streams));
            }
        }
    }

    fn rules_out(&self, dependency: Dependency, within: Duration) -> io::Result<bool> {
        Ok(matches!(dependency, Dependency::Pipes | Dependency::Sockets) && self.relays.await_no_exports(within))
    }

    fn evacuate(&self, phase: Phase, drain: &mut dyn Evacuation) -> Result<(), Failure> {
        if phase == Phase::Objects {
            drain.hand_over("logs", &|to, left| self.streams.hand_over(to, left))?;
        }
        Ok(())
    }
}
