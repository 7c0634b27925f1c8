//! [`RunsSubsystem`] builds the parts of this crate, and ties them into the life of the daemon.

use crate::catalog::Catalog;
use crate::consoles::Consoles;
use crate::ending::Endings;
use crate::forgetting::Remains;
use crate::locator::Locator;
use crate::logs::Logs;
use crate::names::RunNames;
use crate::signals::{self, Signals};
use crate::{NestMark, Runs};
use dunlin_peers::RequestHandlers;
use dunlin_process::terminal;
use dunlin_proto::ids::Pid;
use dunlin_tasks::Tasks;
use dunlin_tasks::calls::Handler;
use dunlin_tasks::lifecycle::Subsystem;
use dunlin_tasks::processes::NestProc;
use std::io;
use std::sync::{Arc, OnceLock};

/// Finds, signals and logs programs.
pub struct RunsSubsystem {
    /// The runs that were started here.
    pub runs: Arc<Runs>,
    /// The output of detached runs.
    pub logs: Arc<Logs>,
    /// The terminals of all runs on this node.
    pub consoles: Arc<Consoles>,
    /// The rows of runs.
    pub catalog: Arc<Catalog>,
    /// Finds the node on which a process runs.
    pub locator: Arc<Locator>,
    /// Sends signals to processes on any node.
    pub signals: Arc<Signals>,
    /// Ends all processes of a run.
    pub endings: Arc<Endings>,
    /// Gives each name to one run.
    pub names: Arc<RunNames>,
    /// Removes the rows and the logs of runs.
    pub remains: Arc<Remains>,
    restored: OnceLock<Vec<Pid>>,
}

impl RunsSubsystem {
    /// Reads the logs and the rows that are on the disk.
    pub fn new(tasks: &Arc<Tasks>) -> io::Result<Arc<RunsSubsystem>> {
        let (nest, catalog) = (tasks.nest.clone(), Catalog::open(tasks)?);
        let (logs, mark) = (Logs::open(&tasks.config.log_dir)?, NestMark::of(nest.init_pid())?);
        let (store, proc) = (Arc::new(nest.clone()), NestProc::open(nest.root())?);
        let consoles = Consoles::new(
            Box::new(move || terminal::open_master(nest.root())),
            proc,
            store.clone(),
        );
        let runs = Runs::new(tasks.peers.own(), mark, store, consoles.clone(), logs.clone());
        let locator = Locator::new(tasks, runs.clone(), catalog.clone());
        let signals = Signals::new(tasks, locator.clone(), runs.clone());
        Ok(Arc::new(RunsSubsystem {
            endings: Endings::new(tasks, signals.clone()),
            signals,
            names: RunNames::new(
                tasks.peers.clone(),
                tasks.consensus.clone(),
                catalog.clone(),
                locator.clone(),
            ),
            remains: Arc::new(Remains {
                peers: tasks.peers.clone(),
                catalog: catalog.clone(),
                logs: logs.clone(),
            }),
            restored: OnceLock::new(),
            runs,
            logs,
            consoles,
            catalog,
            locator,
        }))
    }

    /// The first processes of an earlier daemon's runs. Some may have ended while there was no daemon.
    pub fn restored(&self) -> Vec<Pid> {
        self.restored.get().cloned().unwrap_or_default()
    }
}

impl Subsystem for RunsSubsystem {
    fn call_handlers(&self) -> io::Result<Vec<Handler>> {
        Ok(vec![signals::notified::handler(self.signals.clone())])
    }

    fn serve(&self, handlers: &mut RequestHandlers) {
        self.catalog.serve_peers(handlers);
        self.locator.serve(handlers);
        self.signals.serve(handlers);
        self.endings.serve_peers(handlers);
        self.names.serve_peers(handlers);
        self.remains.serve_peers(handlers);
    }

    fn start(&self) -> io::Result<()> {
        signals::groups::start(&self.signals);
        signals::adoptions::start(&self.signals)
    }

    fn restore(&self) -> io::Result<()> {
        let first_processes = self.runs.restore()?;
        self.locator.adopt_runs(self.restored.get_or_init(|| first_processes))
    }
}
