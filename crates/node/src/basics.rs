//! [`Basics`], from which the daemon builds its parts.

use crate::config::NodeConfig;
use crate::custody::Custody;
use crate::events::Events;
use crate::home::Home;
use crate::home::introductions::Introductions;
use crate::peers::Peers;
use crate::processes::NestProc;
use crate::processes::exits::Exits;
use crate::processes::load::Meter;
use crate::processes::quotas::Quotas;
use crate::processes::{Busy, SegmentsOf};
use crate::surrogates::child_ends::ChildEnds;
use crate::surrogates::event_queues::EventQueues;
use crate::surrogates::job_control::JobControl;
use crate::surrogates::registry::{Hidden, Residents};
use crate::surrogates::tasks::Surrogates;
use dunlin_nest::Nest;
use dunlin_pager::server::ImageStore;
use dunlin_pager::spaces::Pager;
use dunlin_process::tracee::install::Installer;
use dunlin_proto::ids::Pid;
use dunlin_proto::ids::{Modulus, Slot};
use std::io;
use std::sync::Arc;

/// The lowest parts of a daemon, each of which several others use. A constructor takes those that it needs. No part
/// keeps this struct.
pub struct Basics {
    pub(crate) config: Arc<NodeConfig>,
    pub(crate) nest: Nest,
    pub(crate) proc: Arc<NestProc>,
    pub(crate) peers: Arc<Peers>,
    pub(crate) events: Arc<Events>,
    pub(crate) exits: Arc<Exits>,
    pub(crate) hidden: Arc<Hidden>,
    pub(crate) residents: Arc<Residents>,
    pub(crate) child_ends: Arc<ChildEnds>,
    pub(crate) installer: Arc<Installer>,
    pub(crate) surrogates: Arc<Surrogates>,
    pub(crate) job_control: Arc<JobControl>,
    pub(crate) home: Arc<Home>,
    pub(crate) introductions: Arc<Introductions>,
    pub(crate) busy: Arc<Busy>,
    pub(crate) segments_of: Arc<SegmentsOf>,
    pub(crate) meter: Arc<Meter>,
    pub(crate) quotas: Arc<Quotas>,
    pub(crate) custody: Arc<Custody>,
    pub(crate) pager: Pager,
    /// The events of processes and surrogates that have not been passed on yet.
    pub event_queues: Arc<EventQueues>,
    /// The images that moves have left on this node.
    pub images: ImageStore,
}

impl Basics {
    /// Fails if the decisions that an earlier daemon has stored in the nest cannot be read.
    pub fn new(
        config: Arc<NodeConfig>,
        nest: Nest,
        peers: Arc<Peers>,
        events: Arc<Events>,
        exits: Arc<Exits>,
    ) -> io::Result<Basics> {
        let (here, modulus) = (Slot(config.slot), Modulus(config.modulus));
        let hidden = Arc::<Hidden>::default();
        let installer = Arc::new(Installer::new(modulus, here));
        Ok(Basics {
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
            custody: Arc::new(Custody::restore(&nest, peers.members.clone())?),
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
            segments_of: Arc::default(),
            meter: Arc::default(),
            pager: Pager::new(),
            event_queues: Arc::default(),
            images: ImageStore::new(),
        })
    }

    /// Tells whether a task of the nest is being moved, or runs no program.
    pub(crate) fn unsettled(&self) -> Box<dyn Fn(Pid) -> bool + Send + Sync> {
        let (hidden, busy) = (self.hidden.clone(), self.busy.clone());
        Box::new(move |pid| {
            let is_moving = dunlin_sys::mutex::lock(&busy).contains_key(&pid);
            is_moving || hidden.kind(pid).is_some()
        })
    }
}
