//! [`IpcSubsystem`] builds the parts of this crate, and ties them into the life of the daemon.

use crate::attachments::{Attachments, CountHere};
use crate::clients::Clients;
use crate::forward::Forwarder;
use crate::handover::Handover;
use crate::keepsakes::Keepsakes;
use crate::keys::Keys;
use crate::listing::Listing;
use crate::proc_lists;
use crate::queue_names::QueueNames;
use crate::queues::Queues;
use crate::search::Search;
use dunlin_peers::RequestHandlers;
use dunlin_peers::failure::failure;
use dunlin_proto::control::{Failure, FailureKind};
use dunlin_proto::ids::{Pid, Slot};
use dunlin_runs::RunsSubsystem;
use dunlin_sys::ipc::listing::ListedObject;
use dunlin_sys::ipc::{ObjectKind, mqueue};
use dunlin_sys::namespace::in_ipc;
use dunlin_sys::seccomp::Answerer;
use dunlin_tasks::Tasks;
use dunlin_tasks::calls::Handler;
use dunlin_tasks::lifecycle::{
    Dependency, Evacuation, Inquiry, OpenObject, Phase, RemainingObject, RemoteObjects, Subsystem,
};
use std::io;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::time::Duration;

/// Lets programs use the semaphore sets and message queues of all nodes.
pub struct IpcSubsystem {
    /// Copies the objects of programs that sleep.
    pub keepsakes: Keepsakes,
    tasks: Arc<Tasks>,
    attachments: Arc<Attachments>,
    keys: Arc<Keys>,
    listing: Arc<Listing>,
    queues: Arc<Queues>,
    queue_names: Arc<QueueNames>,
    forwarder: Arc<Forwarder>,
    clients: Arc<Clients>,
    handover: Arc<Handover>,
}

impl IpcSubsystem {
    /// `count_here` counts the processes of this node that have System V memory attached.
    pub fn new(
        tasks: &Arc<Tasks>,
        runs: &RunsSubsystem,
        queues: Arc<Queues>,
        count_here: CountHere,
    ) -> Arc<IpcSubsystem> {
        let custody = queues.custody.clone();
        tasks.intake.require(move || custody.has_own());
        let search = Search::new(tasks, queues.custody.clone());
        let attachments = Arc::new(Attachments {
            peers: tasks.peers.clone(),
            count_here,
        });
        let clients = Arc::new(Clients {
            nest: tasks.nest.clone(),
            locator: runs.locator.clone(),
            exports: tasks.exports.clone(),
            custody: queues.custody.clone(),
            queues: queues.clone(),
        });
        Arc::new(IpcSubsystem {
            keepsakes: Keepsakes::new(tasks.nest.clone(), queues.clone()),
            tasks: tasks.clone(),
            attachments: attachments.clone(),
            keys: Keys::new(search.clone()),
            listing: Listing::new(search.clone(), attachments.clone()),
            queue_names: Arc::new(QueueNames {
                search: search.clone(),
                queues: queues.clone(),
            }),
            forwarder: Forwarder::new(tasks, queues.clone(), search.clone(), attachments),
            handover: Handover::new(tasks, queues.clone(), clients.clone()),
            clients,
            queues,
        })
    }

    /// Whether a process has lately used a System V object of another node, or has an adjustment there.
    pub fn uses_other_nodes(&self, pid: Pid) -> bool {
        self.forwarder
            .origins_of(pid)
            .iter()
            .any(|node| *node != self.tasks.peers.own())
    }

    /// Has the deputy's adjustments applied when their processes end.
    pub fn watch_deputy(&self) -> io::Result<()> {
        self.clients.export()
    }
}

impl Subsystem for IpcSubsystem {
    fn call_handlers(&self) -> io::Result<Vec<Handler>> {
        let listing = self.listing.clone();
        let list_or_forward = move |forwarder: &Arc<Forwarder>, call| {
            if let Some(call) = listing.take(call) {
                forwarder.take(call);
            }
        };
        Ok(vec![
            Handler::of(Answerer::Keys, &self.keys, Keys::take),
            Handler::of(Answerer::Objects, &self.forwarder, list_or_forward),
            Handler::of(Answerer::QueueNames, &self.queue_names, QueueNames::take),
            Handler::of(Answerer::QueueCalls, &self.forwarder, Forwarder::take_queue_call),
        ])
    }

    fn serve(&self, handlers: &mut RequestHandlers) {
        self.attachments.serve(handlers);
        self.keys.serve(handlers);
        self.listing.serve(handlers);
        self.queue_names.serve(handlers);
        self.forwarder.serve(handlers);
        self.clients.serve(handlers);
        self.handover.serve(handlers);
        self.queues.serve(handlers);
    }

    /// The locator must know by now where the processes are.
    fn start(&self) -> io::Result<()> {
        proc_lists::start(&self.tasks.nest, &self.listing)?;
        self.forwarder.start()?;
        self.clients.export()
    }

    fn dependencies(&self, pid: Pid, _: Inquiry) -> io::Result<Vec<(Slot, Dependency)>> {
        let origins = self.forwarder.origins_of(pid).into_iter();
        Ok(origins.map(|node| (node, Dependency::SystemV)).collect())
    }

    fn remote_objects(&self, _: Inquiry, all: &mut RemoteObjects) {
        for stand_in in self.queues.stand_ins() {
            let custodian = self.queues.custody.custodian(stand_in.queue.origin);
            all.insert(
                OpenObject::FileOn(stand_in.device),
                (custodian.node, Dependency::Queues),
            );
        }
    }

    fn rules_out(&self, dependency: Dependency, _: Duration) -> io::Result<bool> {
        Ok(dependency == Dependency::SystemV && self.handover.makers()?.is_empty())
    }

    fn evacuate(&self, phase: Phase, drain: &mut dyn Evacuation) -> Result<(), Failure> {
        if phase == Phase::Objects {
            drain.offer("semaphores and message queues", &|to| self.handover.give_all(to));
        }
        Ok(())
    }

    fn remaining(&self) -> io::Result<Vec<RemainingObject>> {
        let mut all = Vec::new();
        let mut add = |name: String, removal: String| {
            all.push(RemainingObject {
                name,
                removal,
                is_passing: false,
            })
        };
        for namespace in self.queues.custody.namespaces() {
            for (kind, words, option) in [
                (ObjectKind::Semaphores, "semaphore set", 's'),
                (ObjectKind::Queue, "message queue", 'q'),
            ] {
                for ListedObject { id, .. } in in_ipc(namespace.as_fd(), || ListedObject::all(kind, None))? {
                    add(format!("System V {words} {id}"), format!("ipcrm -{option} {id}"));
                }
            }
            for name in in_ipc(namespace.as_fd(), mqueue::saved::names)? {
                add(format!("/dev/mqueue/{}", name.escape_ascii()), "rm PATH".into());
            }
        }
        Ok(all)
    }

    fn reclaim(&self) -> Result<(), Failure> {
        self.handover.tidy();
        let taken = self.handover.take_back(|| !self.tasks.intake.is_drained());
        taken.map_err(|why| {
            let name = &self.tasks.config.name;
            let message = format!("{name} takes no programs until its semaphores and message queues are back: {why}");
            let hint =
                "its daemon keeps trying; start the node that has them, or give them up by `dunlin cluster remove`";
            failure(FailureKind::Other, message, Some(hint))
        })
    }
}
