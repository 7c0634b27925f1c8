//! Gives each node its own range of terminal numbers, so that a terminal finds its number free on the other nodes.
//!
//! devpts gives out the lowest free number. So init keeps an idle master, a *plug*, on each number below the node's range.
//! An arriving terminal takes the place of a plug, and the number is plugged again when that terminal has ended.

use dunlin_nest::{Nest, Record};
use dunlin_peers::timers::{Next, Timer, Trigger};
use dunlin_process::files::proc_fd;
use dunlin_process::terminal::numbers::End;
use dunlin_process::terminal::open_master;
use dunlin_sys::mutex::lock;
use rustix::fs::{AtFlags, inotify, statat};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::io;
use std::os::fd::AsFd;
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// How many numbers a node has for itself.
const RANGE: u32 = 32;
/// Further nodes share the ranges, because `kernel.pty.max` leaves a machine 3,072 terminals.
const RANGES: u32 = 32;
/// A number stays taken after the end of its master, until the slave is closed too. Nothing announces that.
const RETRY_AFTER: Duration = Duration::from_secs(1);

/// Init keeps a plug with this record, under its number.
#[derive(Debug, Serialize, Deserialize)]
struct PlugRecord {}

impl Record for PlugRecord {
    const KIND: &'static str = "terminal-plug";
    const VERSION: u16 = 1;
}

pub(super) struct Plugs {
    nest: Nest,
    /// The first number of this node's range.
    first: u32,
    state: Mutex<State>,
    wake: Trigger,
}

#[derive(Default)]
struct State {
    plugged: BTreeSet<u32>,
    /// How many arrivals may be about to take a number.
    arrivals: usize,
}

/// No number is plugged while this exists.
pub(super) struct Opening(Arc<Plugs>);

impl Plugs {
    pub(super) fn new(nest: Nest, slot: u16) -> Arc<Plugs> {
        Arc::new(Plugs {
            nest,
            first: u32::from(slot) % RANGES * RANGE,
            state: Mutex::default(),
            wake: Trigger::default(),
        })
    }

    /// Plugs the numbers, and keeps them plugged.
    pub(super) fn start(self: &Arc<Self>) -> io::Result<()> {
        if self.first == 0 {
            return Ok(());
        }
        let keys = self.nest.shelf::<PlugRecord>().keys()?;
        lock(&self.state).plugged = keys.iter().filter_map(|key| key.parse().ok()).collect();
        self.plug()?;
        let ends = inotify::init(inotify::CreateFlags::CLOEXEC | inotify::CreateFlags::NONBLOCK)?;
        inotify::add_watch(
            &ends,
            proc_fd(&self.nest.root()).join("dev/pts"),
            inotify::WatchFlags::DELETE,
        )?;
        let timer = Timer::new("plugs")
            .woken_by(&self.wake)
            .woken_by_input(ends.try_clone()?);
        timer.start(self, move |plugs| {
            while rustix::io::read(&ends, &mut [0; 4096]).is_ok() {}
            match plugs.plug() {
                Ok(false) => Next::Within(RETRY_AFTER),
                Ok(true) | Err(_) => Next::Idle,
            }
        })
    }

    pub(super) fn open(self: &Arc<Self>) -> Opening {
        lock(&self.state).arrivals += 1;
        Opening(self.clone())
    }

    /// Returns `false` if a number is left that has neither a plug nor a master.
    fn plug(&self) -> io::Result<bool> {
        let (mut state, root) = (lock(&self.state), self.nest.root());
        let has_master = |number: u32| statat(root, format!("dev/pts/{number}"), AtFlags::empty()).is_ok();
        let is_done = |state: &State| (0..self.first).all(|it| state.plugged.contains(&it) || has_master(it));
        while state.arrivals == 0 && !is_done(&state) {
            let master = open_master(root)?;
            match End::of(master.as_fd(), root).filter(|end| end.number < self.first) {
                Some(End { number, .. }) => {
                    self.nest.shelf().keep(number, &PlugRecord {}, &[master.as_fd()])?;
                    state.plugged.insert(number);
                }
                None => return Ok(false),
            }
        }
        Ok(true)
    }
}

impl Opening {
    /// Frees a number, if it has a plug.
    pub(super) fn unplug(&self, number: u32) -> io::Result<()> {
        match lock(&self.0.state).plugged.remove(&number) {
            true => self.0.nest.shelf::<PlugRecord>().forget(number),
            false => Ok(()),
        }
    }
}

impl Drop for Opening {
    fn drop(&mut self) {
        lock(&self.0.state).arrivals -= 1;
        self.0.wake.fire();
    }
}
