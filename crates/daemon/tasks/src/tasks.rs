//! [`Tasks`], the state that all subsystems share.

use crate::home::Home;
use crate::home::introductions::Introductions;
use crate::intake::Intake;
use crate::processes::NestProc;
use crate::processes::exits::Exits;
use crate::processes::load::Meter;
use crate::processes::quotas::Quotas;
use crate::processes::{Busy, LostPorts, SegmentsOf};
use crate::surrogates::child_ends::ChildEnds;
use crate::surrogates::event_queues::EventQueues;
use crate::surrogates::job_control::JobControl;
use crate::surrogates::registry::{HiddenTasks, Residents};
use crate::surrogates::tasks::Surrogates;
use dunlin_nest::Nest;
use dunlin_pager::server::ImageStore;
use dunlin_pager::spaces::Pager;
use dunlin_peers::config::NodeConfig;
use dunlin_peers::consensus::{Consensus, HeartbeatThread};
use dunlin_peers::events::Events;
use dunlin_peers::exports::Exports;
use dunlin_peers::{Peers, RequestHandlers};
use dunlin_process::tracee::install::Installer;
use dunlin_proto::ids::Pid;
use dunlin_proto::ids::{Modulus, Slot};
use std::io;
use std::sync::Arc;

/// The processes of this node and its place in the cluster. It holds no subsystem, so any of them may keep it.
pub struct Tasks {
    /// The configuration of this node.
    pub config: Arc<NodeConfig>,
    /// The connection to init.
    pub nest: Nest,
    /// The /proc of the nest.
    pub proc: Arc<NestProc>,
    /// The other nodes.
    pub peers: Arc<Peers>,
    /// Has the voters change the members and the register.
    pub consensus: Arc<Consensus>,
    /// What this node keeps for the programs of others.
    pub exports: Arc<Exports>,
    /// Whether this node takes programs in.
    pub intake: Intake,
    /// The ports that programs here have lost to those of other nodes.
    pub lost_ports: Arc<LostPorts>,
    /// What `dunlin events` lists.
    pub events: Arc<Events>,
    /// Reports the ends of watched processes.
    pub exits: Arc<Exits>,
    /// The tasks that run no program.
    pub hidden: Arc<HiddenTasks>,
    /// The processes that came by a move.
    pub residents: Arc<Residents>,
    /// The ends of children whose parents are yet to be told.
    pub child_ends: Arc<ChildEnds>,
    /// Prepares a traced task for the calls that it makes for the daemon.
    pub installer: Arc<Installer>,
    /// Makes and ends the entries of processes that are elsewhere.
    pub surrogates: Arc<Surrogates>,
    /// Orders the stops and continuations of moved processes.
    pub job_control: Arc<JobControl>,
    /// Where the processes are that this node has made.
    pub home: Arc<Home>,
    /// Which nodes know this nest.
    pub introductions: Arc<Introductions>,
    /// The processes that moves have reserved.
    pub busy: Arc<Busy>,
    /// The first processes of the containers in which a health check runs. It ends as soon as its container is `busy`.
    pub visited: std::sync::Mutex<std::collections::BTreeSet<Pid>>,
    /// The segments that each process uses.
    pub segments_of: Arc<SegmentsOf>,
    /// Measures the load of processes.
    pub meter: Arc<Meter>,
    /// The limits of runs.
    pub quotas: Arc<Quotas>,
    /// Fetches the pages that are on other nodes.
    pub pager: Pager,
    /// The events of processes and surrogates that have not been passed on yet.
    pub event_queues: Arc<EventQueues>,
    /// The images that moves have left on this node.
    pub images: ImageStore,
}

impl Tasks {
    /// Fails if the decisions that an earlier daemon has stored in the nest cannot be read.
    pub fn new(
        config: Arc<NodeConfig>,
        nest: Nest,
        peers: Arc<Peers>,
        events: Arc<Events>,
        exits: Arc<Exits>,
    ) -> io::Result<Arc<Tasks>> {
        let (here, modulus) = (Slot(config.slot), Modulus(config.modulus));
        let hidden = Arc::<HiddenTasks>::default();
        let installer = Arc::new(Installer::new(modulus, here));
        let heartbeats = HeartbeatThread::Init(nest.clone());
        Ok(Arc::new(Tasks {
            proc: Arc::new(NestProc::open(nest.root())?),
            surrogates: Arc::new(Surrogates::new(
                nest.clone(),
                hidden.clone(),
                installer.clone(),
                peers.boot(),
            )),
            home: Arc::new(Home::recover(nest.clone(), modulus, here)?),
            quotas: Quotas::new(nest.clone(), hidden.clone()),
            child_ends: Arc::new(ChildEnds::new(&nest)),
            consensus: Consensus::new(config.clone(), peers.clone(), heartbeats, events.clone())?,
            exports: Exports::new(nest.clone(), peers.clone()),
            intake: Intake::default(),
            lost_ports: Arc::default(),
            config,
            nest,
            peers,
            events,
            exits,
            hidden,
            installer,
            residents: Arc::default(),
            job_control: Arc::default(),
            introductions: Arc::default(),
            busy: Arc::default(),
            visited: Default::default(),
            segments_of: Arc::default(),
            meter: Arc::default(),
            pager: Pager::new(),
            event_queues: Arc::default(),
            images: ImageStore::new(),
        }))
    }

    /// Registers the requests of other nodes.
    pub fn serve(&self, handlers: &mut RequestHandlers) {
        self.consensus.serve(handlers);
        self.events.serve(handlers);
        self.quotas.serve_peers(handlers);
    }

    /// Tells whether a task of the nest is being moved, or runs no program.
    pub fn unsettled(&self) -> Box<dyn Fn(Pid) -> bool + Send + Sync> {
        let (hidden, busy) = (self.hidden.clone(), self.busy.clone());
        Box::new(move |pid| {
            let is_moving = dunlin_sys::mutex::lock(&busy).contains_key(&pid);
            is_moving || hidden.kind(pid).is_some()
        })
    }
}
