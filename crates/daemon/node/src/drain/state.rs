//! Tells how far the drain of this node is. A node that was safe is looked at again for each question, because a command on it
//! can make a program elsewhere depend on it.

use super::{Drain, mark};
use dunlin_peers::{LOOK_WITHIN, RequestHandlers, request};
use dunlin_process::obstacle::obstacle;
use dunlin_proto::control::{DrainState, Failure, NodeRow, Obstacle};
use dunlin_proto::ids::Pid;
use dunlin_sys::mutex::lock;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// How many obstacles a state has.
const MOST_TOLD: usize = 100;

/// Asks a node for the state of its drain.
#[derive(Debug, Serialize, Deserialize)]
struct GetDrainState;

request!(GetDrainState, "drain-state", Option<DrainState>);

/// What this daemon knows of its drains.
#[derive(Default)]
pub(super) struct History {
    /// How many are under way.
    running: u32,
    /// Why the last one has not emptied the node.
    obstacles: Vec<Obstacle>,
}

fn unfinished(node: &str, why: impl Into<String>) -> Obstacle {
    obstacle(
        Pid(0),
        "drain",
        format!("of {node}"),
        why.into(),
        "drain the node again",
    )
}

impl Drain {
    pub(super) fn serve_state(self: &Arc<Self>, handlers: &mut RequestHandlers) {
        handlers.add(self, |this, _, GetDrainState| Ok(this.state()));
    }

    /// Counts a drain as running during `work`, and keeps its result.
    pub(super) fn recording(
        &self,
        work: impl FnOnce() -> Result<Vec<Obstacle>, Failure>,
    ) -> Result<Vec<Obstacle>, Failure> {
        lock(&self.history).running += 1;
        let result = work();
        let obstacles = result
            .clone()
            .unwrap_or_else(|why| vec![unfinished(&self.tasks.config.name, why.message)]);
        if obstacles.is_empty() {
            self.note_emptied();
        }
        let mut history = lock(&self.history);
        history.running -= 1;
        history.obstacles = obstacles;
        result
    }

    /// `None` unless this node is drained.
    fn state(&self) -> Option<DrainState> {
        if !self.tasks.intake.is_drained() {
            return None;
        }
        let history = lock(&self.history);
        let is_running = history.running > 0 || self.tasks.intake.shuts_down();
        let mut obstacles = history.obstacles.clone();
        drop(history);
        if is_running {
            return Some(DrainState::Draining(
                self.programs_here().map_or(0, |all| all.len() as u32),
            ));
        }
        if obstacles.is_empty() {
            let unknown = |why: Failure| vec![unfinished(&self.tasks.config.name, why.message)];
            obstacles = self.later_needs().unwrap_or_else(unknown);
        }
        obstacles.truncate(MOST_TOLD);
        Some(match obstacles.is_empty() {
            true => DrainState::Safe,
            false => DrainState::Refused(obstacles),
        })
    }

    /// What has come to need this node since a drain has emptied it.
    fn later_needs(&self) -> Result<Vec<Obstacle>, Failure> {
        let name = &self.tasks.config.name;
        if !mark::is_emptied(&self.tasks.config) {
            return Ok(vec![unfinished(name, "it has not come to its end")]);
        }
        let mut all = self.needs(LOOK_WITHIN)?;
        for pid in self.programs_here()? {
            all.push(obstacle(
                pid,
                "process",
                pid.to_string(),
                "it has come since the drain",
                "drain the node again",
            ));
        }
        let table = self.tasks.peers.members.table();
        let owned = table
            .register
            .volumes
            .iter()
            .filter(|(_, volume)| volume.owner == self.tasks.peers.own());
        all.extend(
            owned.map(|(path, _)| obstacle(Pid(0), "volume", path, format!("{name} has it"), "drain the node again")),
        );
        Ok(all)
    }

    /// Gives the row of each drained node its state. Obstacles name files and processes, so only root gets them.
    pub fn fill_in_states(&self, rows: &mut [NodeRow], is_for_root: bool) {
        for row in rows.iter_mut().filter(|row| row.is_drained) {
            let Some(node) = self.tasks.peers.slot_of(&row.name) else {
                continue;
            };
            let answer = self.tasks.peers.ask_within(node, &GetDrainState, 2 * LOOK_WITHIN);
            let unknown = || DrainState::Refused(vec![unfinished(&row.name, "its state is not known")]);
            row.drain = answer.unwrap_or_else(|_| Some(unknown()));
            if let Some(DrainState::Refused(obstacles)) = &mut row.drain {
                obstacles.retain(|_| is_for_root);
            }
        }
    }
}
