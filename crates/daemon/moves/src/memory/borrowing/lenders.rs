//! Chooses the nodes that hold a new loan, and sends them pages.

use crate::memory::loans::{GetLoans, Lender, OpenLoan};
use dunlin_cluster::loans;
use dunlin_peers::{LOOK_WITHIN, Peers, Request};
use dunlin_proto::ids::{ImageId, Slot};
use dunlin_sys::mutex::lock;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

/// The answers of the other nodes. One that is silent has `None`, and one of a release without loans is missing.
pub(super) type Answers = BTreeMap<Slot, Option<Lender>>;

/// Why no loan was made.
#[derive(Debug, PartialEq)]
pub(super) enum NoLender {
    /// A node that does not answer may have room.
    Silent,
    Full,
}

/// How many of these nodes can take a new loan.
pub(super) fn with_room(answers: &Answers) -> usize {
    let lenders = answers.values().flatten();
    lenders.filter(|lender| lender.room >= loans::LEAST_ROOM).count()
}

pub(super) struct Lenders {
    peers: Arc<Peers>,
    /// The room of each node at its last answer.
    rooms: Mutex<BTreeMap<Slot, u64>>,
}

impl Lenders {
    pub(super) fn new(peers: Arc<Peers>) -> Lenders {
        let rooms = Mutex::default();
        Lenders { peers, rooms }
    }

    /// Asks all other nodes.
    pub(super) fn ask(&self) -> Answers {
        let all = self.peers.ask_others(&GetLoans, LOOK_WITHIN);
        let all = Answers::from_iter(all.into_iter().map(|(node, it)| (node, it.ok())));
        *lock(&self.rooms) = all
            .iter()
            .filter_map(|(node, it)| Some((*node, it.as_ref()?.room)))
            .collect();
        all
    }

    /// Makes an empty loan. Its holders drop it unless the pager needs it within seconds.
    ///
    /// It has one holder if no second node has room, because the program would be killed otherwise. With `awaits_second`, a
    /// node that does not answer must first be ruled out.
    pub(super) fn open(&self, awaits_second: bool) -> Result<ImageId, NoLender> {
        let mut is_any_silent = None;
        loop {
            let best = loans::holders(lock(&self.rooms).clone());
            let takes_one = is_any_silent.is_some_and(|is_silent: bool| !(is_silent && awaits_second));
            match (best, is_any_silent) {
                (Some([first, second]), _) if first != second || takes_one => {
                    let loan = ImageId::loan([first, second], dunlin_sys::random());
                    if self.tell(loan, &[OpenLoan(loan)]) {
                        return Ok(loan);
                    }
                }
                (_, None) => is_any_silent = Some(self.ask().values().any(Option::is_none)),
                (_, Some(true)) => return Err(NoLender::Silent),
                (_, Some(false)) => return Err(NoLender::Full),
            }
        }
    }

    /// Sends the requests to each holder in their order. Returns whether all were carried out. A holder that fails gets no new
    /// loan before its next answer.
    pub(super) fn tell(&self, loan: ImageId, requests: &[impl Request<Reply = ()> + Sync]) -> bool {
        let tell = |node: Slot| (node, requests.iter().try_for_each(|it| self.peers.ask(node, it)));
        let holders = Vec::from_iter(loan.holders());
        let answers = std::thread::scope(|scope| {
            let second = holders.get(1).map(|node| scope.spawn(|| tell(*node)));
            [
                Some(tell(holders[0])),
                second.map(|it| it.join().expect("a request does not panic")),
            ]
        });
        let mut is_done = true;
        for (node, answer) in answers.into_iter().flatten() {
            if let Err(error) = answer {
                tracing::debug!(%error, ?loan, "a lender takes no pages");
                lock(&self.rooms).remove(&node);
                is_done = false;
            }
        }
        is_done
    }
}
