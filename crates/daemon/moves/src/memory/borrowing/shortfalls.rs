//! Tells a draining node which programs would be left with too few holders for their lent pages.

use super::lenders::with_room;
use super::{Borrowing, wanted_holders};
use dunlin_cluster::loans::Holding;
use dunlin_peers::{RequestHandlers, request};
use dunlin_proto::ids::{ImageId, Pid, Slot};
use dunlin_sys::PAGE;
use dunlin_tasks::lent::nest_pid;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// Asks a node for the shortfalls that its programs have without the caller.
#[derive(Debug, Serialize, Deserialize)]
pub struct GetShortfalls;

request!(GetShortfalls, "shortfalls of holders", Vec<Shortfall>);

/// The lent pages of one process that have fewer holders than its run accepts.
#[derive(Debug, Serialize, Deserialize)]
pub struct Shortfall {
    /// Unknown for a child that has just been forked.
    pub pid: Option<Pid>,
    /// The size of those pages.
    pub bytes: u64,
    /// How many holders each must have.
    pub holders: usize,
    /// Whether too few nodes can take them, and they do not fit the run's own memory either.
    pub is_stuck: bool,
}

impl Borrowing {
    pub(crate) fn serve_peers(self: &Arc<Self>, handlers: &mut RequestHandlers) {
        handlers.add(self, |this, from, GetShortfalls| Ok(this.shortfalls_without(from)));
    }

    fn shortfalls_without(&self, leaving: Slot) -> Vec<Shortfall> {
        // A loan that is made after this list is not in the answers.
        let spaces = self.tasks.pager.spaces().into_iter();
        let mut borrowers = Vec::from_iter(spaces.map(|space| (space.loans(), space)));
        borrowers.retain(|(loans, _)| !loans.is_empty());
        if borrowers.is_empty() {
            return Vec::new();
        }
        let mut answers = self.lenders.ask();
        answers.remove(&leaving);
        let lenders = with_room(&answers);
        self.add_own_answer(&mut answers);
        let copies = |loan: ImageId| {
            let holdings = loan.holders().map(|node| self.holding(loan, node, &answers));
            holdings
                .filter(|holding| matches!(holding, Holding::Has { .. }))
                .count()
        };
        let runs = self.runs_by_process();
        let mut shortfalls = Vec::new();
        for (earlier, space) in borrowers {
            let run = space.pid().and_then(|host| runs.get(&host));
            let holders = wanted_holders(run);
            let mut loans = space.loans();
            loans.retain(|loan, _| earlier.contains_key(loan) && copies(*loan) < holders);
            let bytes = loans.values().sum::<u64>() * PAGE;
            if bytes > 0 {
                let fits = run.is_none_or(|run| self.room(run).can_keep(bytes));
                shortfalls.push(Shortfall {
                    pid: space.pid().and_then(nest_pid),
                    bytes,
                    holders,
                    is_stuck: lenders < holders && !fits,
                });
            }
        }
        shortfalls
    }
}
