//! Balances the cluster: decides which programs leave this node, and which may come.
//!
//! The rule is a state machine of `dunlin_cluster::balance`. This module measures, asks the other nodes, and moves. It
//! decides once a second, and measures single programs only if somebody waits: an idle node costs a few reads of small
//! files. What it decides, and why, is remembered for `dunlin why` ([`verdicts`]).
//!
//! Nodes tell each other their loads and the cluster's setting: each second, each node tells one other, chosen at random.

mod driver;
mod loads;
mod news;
mod placement;
mod processes;
mod sampling;
mod talks;
mod units;
mod verdicts;

pub use driver::MoveTerms;
pub use loads::decisive;
pub use units::first_of;

use dunlin_cluster::balance::Balancer;
use dunlin_moves::{Mover, Preflight};
use dunlin_network::datapath::Datapath;
use dunlin_peers::RequestHandlers;
use dunlin_peers::events::unix_ms;
use dunlin_peers::timers::Watched;
use dunlin_proto::ids::{Pid, Slot};
use dunlin_proto::load::Balancing;
use dunlin_runs::locator::Locator;
use dunlin_storage::roots::FileRoots;
use dunlin_tasks::Tasks;
use dunlin_tasks::processes::NestProc;
use news::Setting;
use sampling::Sampler;
use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};
use talks::Talks;
use units::{History, Units};
use verdicts::Verdicts;

/// The key of the one record of each type.
const KEY: &str = "node";

/// The part of a daemon that balances.
pub struct Balance {
    tasks: Arc<Tasks>,
    locator: Arc<Locator>,
    datapath: Datapath,
    proc: NestProc,
    mover: Arc<Mover>,
    preflight: Arc<Preflight>,
    roots: Arc<FileRoots>,
    machine: Mutex<Balancer>,
    setting: Watched<Setting>,
    sampler: Mutex<Sampler>,
    units: Mutex<Units>,
    talks: Mutex<Talks>,
    /// What the programs here did on other nodes.
    histories: Mutex<BTreeMap<Pid, History>>,
    verdicts: Verdicts,
    started: Instant,
    me: Weak<Balance>,
}

impl Balance {
    /// Continues with the settings of the last daemon. Decides nothing before [`Balance::begin`].
    pub fn new(
        tasks: &Arc<Tasks>,
        locator: Arc<Locator>,
        datapath: Datapath,
        mover: Arc<Mover>,
        preflight: Arc<Preflight>,
        roots: Arc<FileRoots>,
    ) -> io::Result<Arc<Balance>> {
        let config = &tasks.config;
        let setting = tasks.nest.shelf::<Setting>().get(KEY)?;
        let proc = NestProc::open(tasks.nest.root())?;
        let mut seed = [0; 8];
        rustix::rand::getrandom(&mut seed, rustix::rand::GetRandomFlags::empty())?;
        Ok(Arc::new_cyclic(|me| Balance {
            machine: Mutex::new(Balancer::new(Slot(config.slot), u64::from_ne_bytes(seed))),
            setting: Watched::new(setting.map(|entry| entry.record).unwrap_or_default()),
            sampler: Mutex::default(),
            units: Mutex::default(),
            talks: Mutex::default(),
            histories: Mutex::default(),
            verdicts: Verdicts::new(config.name.clone()),
            started: Instant::now(),
            tasks: tasks.clone(),
            locator,
            datapath,
            proc,
            mover,
            preflight,
            roots,
            me: me.clone(),
        }))
    }

    /// Whether nodes balance themselves.
    pub fn mode(&self) -> Balancing {
        self.setting.lock().mode
    }

    /// Registers the requests of other nodes that this module answers.
    pub fn serve(self: &Arc<Self>, handlers: &mut RequestHandlers) {
        self.serve_loads(handlers);
        self.serve_news(handlers);
        self.serve_offers(handlers);
        self.serve_verdicts(handlers);
    }

    /// The time in which the state machine counts.
    fn now(&self) -> Duration {
        self.started.elapsed()
    }
}
