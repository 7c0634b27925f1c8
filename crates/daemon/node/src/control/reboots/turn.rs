//! This node's turn in a rolling reboot. Each step begins with a vote, so a node with an old table does nothing. A new daemon
//! repeats the step at which the last one has ended.

use super::machine::Machine;
use super::replace;
use crate::control::health;
use crate::drain::Progress;
use crate::node::Node;
use dunlin_cluster::reboots::{after_turn, at_step};
use dunlin_peers::timers;
use dunlin_proto::control::{DrainRequest, Failure, Obstacle};
use dunlin_proto::reboots::{RebootStep, Reboots};
use std::io;
use std::time::{Duration, Instant};

/// How long the cluster may have a fault before the reboots stop. The time for filling a mirror does not count.
const WELL_WITHIN: Duration = Duration::from_secs(120);
const FILLED_WITHIN: Duration = Duration::from_secs(7 * 24 * 3600);
/// How long the command may take, and the shutdown.
const PREPARED_WITHIN: Duration = Duration::from_secs(3600);
const DOWN_WITHIN: Duration = Duration::from_secs(1800);
const LOOK_EVERY: Duration = Duration::from_millis(200);
/// How many programs that do not return are named.
const MOST_NAMED: usize = 5;

/// Why a turn does not come to its end.
enum Interruption {
    /// The register has another record, or no vote is possible now.
    Outvoted,
    /// The reboots must stop.
    Trouble(String),
}

impl From<Failure> for Interruption {
    fn from(failure: Failure) -> Interruption {
        Interruption::Trouble(failure.message)
    }
}

impl From<io::Error> for Interruption {
    fn from(error: io::Error) -> Interruption {
        Interruption::Trouble(error.to_string())
    }
}

struct Turn<'a> {
    node: &'a Node,
    machine: Machine<'a>,
    /// As this node has last put it into the register.
    record: Reboots,
}

pub(super) fn take(node: &Node, record: Reboots) {
    let mut turn = Turn {
        node,
        machine: Machine(&node.tasks),
        record,
    };
    if let Err(Interruption::Trouble(why)) = turn.run() {
        tracing::warn!(why, "the reboots stop");
        let stopped = at_step(
            &turn.record,
            RebootStep::Stopped(format!("{why}; {}", turn.situation())),
        );
        // Without a vote, the step is tried again.
        while turn.is_current() && turn.vote(stopped.clone()).is_err() {
            std::thread::sleep(LOOK_EVERY);
        }
    }
}

fn check_drained(obstacles: &[Obstacle]) -> Result<(), Interruption> {
    let refused = |first| Interruption::Trouble(format!("its drain is refused: {first}"));
    obstacles.first().map(refused).map_or(Ok(()), Err)
}

impl Turn<'_> {
    fn name(&self) -> &str {
        &self.node.tasks.config.name
    }

    fn run(&mut self) -> Result<(), Interruption> {
        let name = self.name().to_owned();
        let terms = self.record.terms.clone();
        if self.record.step == RebootStep::Checking {
            if terms.if_needed && terms.before.is_none() && self.record.was_drained && !self.machine.needs_reboot() {
                return self.vote(after_turn(&self.record, vec![format!("{name} needs no reboot")]));
            }
            self.await_well()?;
            self.record.was_drained &= self.node.tasks.intake.is_drained();
            self.record.step = RebootStep::Draining;
        }
        if matches!(self.record.step, RebootStep::Draining | RebootStep::Preparing) {
            if !self.is_alone() {
                self.drain()?;
            }
            terms.before.as_deref().map(|script| self.prepare(script)).transpose()?;
            if !terms.if_needed || self.machine.needs_reboot() {
                self.machine.note_boot()?;
                return self.reboot();
            }
            self.record.story.push(format!("{name} needs no reboot"));
        } else if matches!(self.record.step, RebootStep::Hibernating | RebootStep::Rebooting) {
            if !self.machine.has_rebooted() {
                return self.reboot();
            }
            self.record.story.push(format!("{name} has rebooted"));
        }
        self.come_back()
    }

    fn is_alone(&self) -> bool {
        self.node.tasks.peers.members.table().nodes.len() == 1
    }

    fn is_current(&self) -> bool {
        let table = self.node.tasks.peers.members.table();
        let present = table.register.reboots.as_ref();
        present.is_some_and(|present| (present.id, present.serial) == (self.record.id, self.record.serial))
    }

    fn vote(&mut self, next: Reboots) -> Result<(), Interruption> {
        if !replace(self.node, Some(&self.record), Some(&next)).unwrap_or(false) {
            return Err(Interruption::Outvoted);
        }
        self.record = next;
        Ok(())
    }

    fn enter(&mut self, step: RebootStep) -> Result<(), Interruption> {
        self.vote(at_step(&self.record, step))
    }

    /// Waits until `look` has a result. `None` if the time is over first.
    fn wait<T>(&self, within: Duration, mut look: impl FnMut() -> Option<T>) -> Result<Option<T>, Interruption> {
        let found = timers::retry(within, LOOK_EVERY, &mut look, |found| {
            found.is_none() && self.is_current()
        });
        self.is_current().then_some(found).ok_or(Interruption::Outvoted)
    }

    fn await_well(&self) -> Result<(), Interruption> {
        let mut filled_at = Instant::now();
        let verdict = self.wait(FILLED_WITHIN, || {
            let Some(fault) = health::faults_for_reboot(self.node).into_iter().next() else {
                return Some(Ok(()));
            };
            let (volumes, _) = self.node.storage.volumes.list(0);
            if volumes
                .iter()
                .any(|row| row.mirror.as_ref().is_some_and(|mirror| mirror.filling.is_some()))
            {
                filled_at = Instant::now();
            }
            (filled_at.elapsed() > WELL_WITHIN).then_some(Err(Interruption::Trouble(fault.text)))
        });
        verdict?.unwrap_or(Err(Interruption::Trouble("a mirror is still being filled".into())))
    }

    fn drain(&mut self) -> Result<(), Interruption> {
        self.enter(RebootStep::Draining)?;
        let programs = &mut self.record.programs;
        let obstacles = self.node.drain.on_request(&DrainRequest::default(), &mut |progress| {
            if let Progress::Left(leaver) = progress {
                programs.push(leaver.pid);
            }
            true
        })?;
        match obstacles.first() {
            Some(first) if self.node.drain.lacks_only_destinations(&obstacles) => {
                let name = self.name();
                let sentence = format!("what no other node takes will sleep on {name}: {first}");
                self.record.story.push(sentence);
                Ok(())
            }
            Some(_) | None => check_drained(&obstacles),
        }
    }

    fn prepare(&mut self, script: &str) -> Result<(), Interruption> {
        self.enter(RebootStep::Preparing)?;
        let late = || {
            Interruption::Trouble(format!(
                "the command has not ended in {} s, and runs on",
                PREPARED_WITHIN.as_secs()
            ))
        };
        // It may have upgraded dunlin, and so have outlived the last daemon.
        self.wait(PREPARED_WITHIN, || (!self.machine.runs_command()).then_some(()))?
            .ok_or_else(late)?;
        let mut command = self.machine.start_command(script)?;
        let status = self
            .wait(PREPARED_WITHIN, || command.try_wait().transpose())?
            .ok_or_else(late)??;
        match status.success() {
            true => Ok(()),
            false => Err(Interruption::Trouble(format!(
                "the command has failed ({status}): {}",
                self.machine.last_words()
            ))),
        }
    }

    /// It returns only if the machine does not go down.
    fn reboot(&mut self) -> Result<(), Interruption> {
        // The command may have taken long, and another node may have failed meanwhile.
        self.await_well_without_this_node()?;
        self.go_down().inspect_err(|_| self.wake())?;
        self.wait(DOWN_WITHIN, || None::<()>)?;
        self.wake();
        Err(Interruption::Trouble("it has not gone down".into()))
    }

    fn go_down(&mut self) -> Result<(), Interruption> {
        if self.record.step == RebootStep::Hibernating || !self.node.drain.programs_here()?.is_empty() {
            self.enter(RebootStep::Hibernating)?;
            let slept = self.node.moves.sleepers.hibernate_all();
            slept.map_err(|why| Interruption::Trouble(format!("a program cannot sleep: {why}")))?;
            // The first drain has ended at those programs.
            if !self.is_alone() {
                check_drained(&self.node.drain.around_sleepers()?)?;
            }
        }
        self.enter(RebootStep::Rebooting)?;
        Ok(self.machine.reboot()?)
    }

    /// Wakes the programs for a reboot that does not come.
    fn wake(&self) {
        for sentence in self.node.moves.sleepers.wake_all() {
            tracing::warn!("{sentence}");
        }
    }

    /// A mirror gets its second copy on a third node, if there is one. Otherwise it must wait for this one.
    fn await_well_without_this_node(&self) -> Result<(), Interruption> {
        let mut fault = String::new();
        let is_well = self.wait(WELL_WITHIN, || {
            let mut faults = health::faults_for_reboot(self.node).into_iter();
            match faults.find(|row| row.topic != "volumes") {
                Some(row) => fault = row.text,
                None => return Some(()),
            }
            None
        });
        is_well?.ok_or(Interruption::Trouble(fault))
    }

    fn come_back(&mut self) -> Result<(), Interruption> {
        self.enter(RebootStep::Returning)?;
        let mut told = Vec::new();
        if !self.record.was_drained {
            self.node.drain.undo()?;
            let is_open = || (!self.node.tasks.intake.is_closed()).then_some(());
            self.wait(WELL_WITHIN, is_open)?
                .ok_or(Interruption::Trouble("it takes no programs in".into()))?;
        }
        if let Some(unwoken) = self.node.moves.sleepers.wake_all().into_iter().next() {
            return Err(Interruption::Trouble(unwoken));
        }
        self.await_well()?;
        if !self.record.was_drained && !self.record.programs.is_empty() {
            told = self.node.drain.call_back(&self.record.programs);
            told.truncate(MOST_NAMED);
            self.await_well()?;
        }
        self.vote(after_turn(&self.record, told))
    }

    /// What is true of this node after a stop.
    fn situation(&self) -> String {
        let name = self.name();
        let has_rebooted = self.record.story.last() == Some(&format!("{name} has rebooted"));
        let past = if has_rebooted {
            "has rebooted"
        } else {
            "has not rebooted"
        };
        match self.node.tasks.intake.is_drained() {
            true => format!("{name} {past}, and takes no programs in until `dunlin drain {name} --undo`"),
            false => format!("{name} {past}, and takes programs in"),
        }
    }
}
