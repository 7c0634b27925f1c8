//! Finds the loans that are lost, and those whose pages should go to other holders.

use super::eviction::SEARCH_WITHIN;
use super::lenders::{Answers, with_room};
use super::{Borrowing, Unwanted, wanted_holders};
use dunlin_cluster::loans::{Fate, HolderWish, Holding, fate};
use dunlin_pager::spaces::SpaceHandle;
use dunlin_peers::events::What;
use dunlin_process::memory::lendable;
use dunlin_proto::ids::{ImageId, Pid, Slot};
use dunlin_sys::mutex::lock;
use dunlin_sys::procfs::ProcDir;
use dunlin_tasks::lent::nest_pid;
use dunlin_tasks::processes::program;
use std::collections::{BTreeMap, BTreeSet};

impl Borrowing {
    pub(super) fn look_after_loans(&self) {
        self.identify_children();
        // A loan that is made later is not in the answers.
        let before = Vec::from_iter(self.tasks.pager.spaces().into_iter().map(|it| (it.loans(), it)));
        if before.iter().all(|it| it.0.is_empty()) {
            lock(&self.exposed).clear();
            return lock(&self.unwanted).clear();
        }
        let mut answers = self.lenders.ask();
        let lenders = with_room(&answers);
        self.add_own_answer(&mut answers);
        let runs = self.runs_by_process();
        let mut used = BTreeMap::new();
        for (loan, pages) in before.iter().flat_map(|it| it.1.loans()) {
            *used.entry(loan).or_insert(0) += pages;
        }
        let mut unwanted = Vec::new();
        let mut exposed = BTreeSet::new();
        for (loans, space) in before {
            let mut lost = BTreeMap::new();
            let wanted = wanted_holders(space.pid().and_then(|host| runs.get(&host)));
            // One that has come back meanwhile may be gone by now.
            for (loan, pages) in space.loans().into_iter().filter(|it| loans.contains_key(&it.0)) {
                let holdings = Vec::from_iter(loan.holders().map(|it| self.holding(loan, it, &answers)));
                let copies = holdings.iter().filter(|holding| **holding != Holding::Gone).count();
                if copies == 1 && wanted == 2 && lenders < 2 {
                    exposed.extend(space.pid());
                }
                match fate(&holdings, used.get(&loan).copied().unwrap_or(pages), lenders, wanted) {
                    Fate::Stays => {}
                    returns @ (Fate::Returns | Fate::ReturnsIfKept) => unwanted.push(Unwanted {
                        loan,
                        space: space.clone(),
                        may_evict: returns == Fate::Returns,
                    }),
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
        self.tell_of_exposed(exposed);
    }

    /// Records an event for each process that has begun to depend on one holder against its will.
    fn tell_of_exposed(&self, exposed: BTreeSet<i32>) {
        let mut told = lock(&self.exposed);
        for pid in exposed.difference(&told).filter_map(|host| nest_pid(*host)) {
            let what = What::OneHolder(program(&self.tasks.nest, pid));
            self.tasks.events.record(&what);
        }
        *told = exposed;
    }

    /// This node holds loans of the programs that have moved here.
    pub(super) fn add_own_answer(&self, answers: &mut Answers) {
        let own = self.tasks.peers.own();
        answers.insert(own, self.tasks.peers.ask(own, &crate::memory::loans::GetLoans).ok());
    }

    pub(super) fn holding(&self, loan: ImageId, node: Slot, answers: &Answers) -> Holding {
        let peers = &self.tasks.peers;
        match answers.get(&node).and_then(Option::as_ref) {
            Some(lender) => lender
                .loans
                .get(&loan.nonce)
                .map_or(Holding::Gone, |pages| Holding::Has {
                    pages: *pages,
                    wish: match node == peers.own() {
                        true => lender.wish.max(HolderWish::Return),
                        false => lender.wish,
                    },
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
