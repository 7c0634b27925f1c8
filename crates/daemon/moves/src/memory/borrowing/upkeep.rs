//! Finds the loans that are lost, and those whose pages should go to other holders.

use super::Borrowing;
use super::eviction::SEARCH_WITHIN;
use super::lenders::Answers;
use dunlin_cluster::loans::{Fate, Holding, LEAST_ROOM, fate};
use dunlin_pager::spaces::SpaceHandle;
use dunlin_process::memory::lendable;
use dunlin_proto::ids::{ImageId, Pid, Slot};
use dunlin_sys::mutex::lock;
use dunlin_sys::procfs::ProcDir;
use std::collections::BTreeMap;

impl Borrowing {
    pub(super) fn look_after_loans(&self) {
        self.identify_children();
        // A loan that is made later is not in the answers.
        let before = Vec::from_iter(self.tasks.pager.spaces().into_iter().map(|it| (it.loans(), it)));
        if before.iter().all(|it| it.0.is_empty()) {
            return lock(&self.unwanted).clear();
        }
        let mut answers = self.lenders.ask();
        let lenders = answers.values().flatten().filter(|it| it.room >= LEAST_ROOM).count();
        let own = self.tasks.peers.own();
        answers.insert(own, self.tasks.peers.ask(own, &crate::memory::loans::GetLoans).ok());
        let mut used = BTreeMap::new();
        for (loan, pages) in before.iter().flat_map(|it| it.1.loans()) {
            *used.entry(loan).or_insert(0) += pages;
        }
        let mut unwanted = Vec::new();
        for (loans, space) in before {
            let mut lost = BTreeMap::new();
            // One that has come back meanwhile may be gone by now.
            for (loan, pages) in space.loans().into_iter().filter(|it| loans.contains_key(&it.0)) {
                let holdings = Vec::from_iter(loan.holders().map(|it| self.holding(loan, it, &answers)));
                match fate(&holdings, used.get(&loan).copied().unwrap_or(pages), lenders) {
                    Fate::Stays => {}
                    Fate::Returns => unwanted.push((loan, space.clone())),
                    Fate::Lost => loan
                        .holders()
                        .take(1)
                        .for_each(|it| *lost.entry(it).or_default() += pages),
                }
            }
            if !lost.is_empty() {
                self.end(&space, lost);
            }
        }
        *lock(&self.unwanted) = unwanted;
    }

    fn holding(&self, loan: ImageId, node: Slot, answers: &Answers) -> Holding {
        let peers = &self.tasks.peers;
        match answers.get(&node).and_then(Option::as_ref) {
            Some(lender) => lender
                .loans
                .get(&loan.nonce)
                .map_or(Holding::Gone, |pages| Holding::Has {
                    pages: *pages,
                    wants_back: lender.wants_back || node == peers.own(),
                }),
            None if peers.is_dead(node) => Holding::Gone,
            None => Holding::Unknown,
        }
    }

    fn end(&self, space: &SpaceHandle, lost: BTreeMap<Slot, u64>) {
        match space.pid().and_then(|host| ProcDir::process(host).status().ok()) {
            Some(status) => self.arrivals.end_for_loss(Pid(status.nest_pid()), lost),
            // It gets the signal when it touches a missing page.
            None => drop(space.give_up()),
        }
    }

    /// The kernel does not tell the PID of a child that was forked while pages were lent.
    fn identify_children(&self) {
        let pager = &self.tasks.pager;
        let is_any_unknown = || {
            pager
                .spaces()
                .iter()
                .any(|it| it.pid().is_none() && !it.loans().is_empty())
        };
        for run in self.runs().iter().filter(|_| is_any_unknown()) {
            for (_, host) in self.members(run) {
                if pager.space_at(host).is_none() && is_any_unknown() && lendable::is_watched(host) {
                    pager.space_of(host, SEARCH_WITHIN);
                }
            }
        }
    }
}
