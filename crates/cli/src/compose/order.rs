//! Works on services side by side, each after those that it depends on.

use crate::exit::{FAILED, Failed};
use dunlin_sys::mutex::{IgnorePoison, lock};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Condvar, Mutex};
use std::thread;

/// How far a service has come.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Stage {
    Waiting,
    Started,
    /// Its work has succeeded.
    Done,
    /// Its work has failed, or was left out.
    GivenUp,
}

/// Tells each worker how far the others are.
pub struct Board {
    stages: Mutex<BTreeMap<String, Stage>>,
    changed: Condvar,
}

impl Board {
    pub fn reach(&self, service: &str, stage: Stage) {
        lock(&self.stages).insert(service.into(), stage);
        self.changed.notify_all();
    }

    /// Waits until a service has reached a stage. Returns `false` if it is given up. One that nobody works on has reached all.
    pub fn awaits(&self, service: &str, stage: Stage) -> bool {
        let of = |stages: &BTreeMap<String, Stage>| stages.get(service).copied().unwrap_or(Stage::Done);
        let stages = self.changed.wait_while(lock(&self.stages), |stages| of(stages) < stage);
        of(&stages.ignore_poison()) != Stage::GivenUp
    }
}

/// Calls `work` for each service in a thread of its own. All failures together are the error, with the code of the first.
pub fn side_by_side<'a>(
    services: impl Iterator<Item = &'a String>,
    work: impl Fn(&str, &Board) -> Result<(), Failed> + Sync,
) -> Result<(), Failed> {
    let services = BTreeSet::from_iter(services);
    let board = Board {
        stages: Mutex::new(services.iter().map(|name| ((*name).clone(), Stage::Waiting)).collect()),
        changed: Condvar::new(),
    };
    let failures = Mutex::new(Vec::new());
    let finish = |name: &str, result: Result<(), Failed>| {
        let stage = if result.is_ok() { Stage::Done } else { Stage::GivenUp };
        lock(&failures).extend(result.map_err(super::of_service(name)).err());
        board.reach(name, stage);
    };
    thread::scope(|scope| {
        for name in services {
            let spawned = thread::Builder::new().spawn_scoped(scope, || finish(name, work(name, &board)));
            if let Err(error) = spawned {
                finish(name, Err(Failed::new(FAILED, error.to_string())));
            }
        }
    });
    all_of(failures.into_inner().ignore_poison())
}

/// One failure with the messages of all, and the code of the first.
pub fn all_of(failures: Vec<Failed>) -> Result<(), Failed> {
    let Some(code) = failures.first().map(|failed| failed.code) else {
        return Ok(());
    };
    let messages = Vec::from_iter(failures.into_iter().map(|failed| failed.message));
    Err(Failed::new(code, messages.join("\n")))
}
