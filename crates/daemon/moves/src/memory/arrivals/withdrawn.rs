//! Address spaces whose missing pages were served here until their process was frozen for its next move.
//!
//! If that move is aborted, a space is served again. Otherwise it is [handed over](Arrivals::hand_over).

use crate::memory::Arrivals;
use dunlin_pager::journal::Journal;
use dunlin_pager::spaces::{NewSpace, Withdrawn};
use dunlin_proto::ids::Pid;
use dunlin_proto::pages::ClientId;
use dunlin_sys::random;
use std::collections::BTreeMap;
use std::os::fd::AsFd;

impl Arrivals {
    /// Serves address spaces again, because the move was aborted. Those that were served together are served together
    /// again. If that fails, the processes wait for ever at their next missing page.
    pub(crate) fn serve_spaces_again(&self, withdrawn: BTreeMap<Pid, Withdrawn>) {
        let mut families: BTreeMap<ClientId, Vec<(Pid, Withdrawn)>> = BTreeMap::new();
        for (pid, space) in withdrawn {
            families.entry(space.family).or_default().push((pid, space));
        }
        for family in families.into_values() {
            let client = ClientId(random());
            let pids: Vec<Pid> = family.iter().map(|(pid, _)| *pid).collect();
            let spaces = family.into_iter().map(|(pid, space)| self.renew(pid, space, client));
            match self.tasks.pager.adopt_all(spaces.collect()) {
                Ok(handles) => {
                    for (pid, handle) in pids.into_iter().zip(handles) {
                        if let Some(mut arrival) = self.get(pid) {
                            arrival.space = Some(handle);
                            self.insert(pid, arrival);
                        }
                    }
                }
                Err((error, spaces)) => {
                    tracing::error!(?pids, %error, "the pager could not take their memory back: the processes wait");
                    // Without its userfaultfd a program would read zeros. It is better that it waits for ever.
                    std::mem::forget(spaces);
                }
            }
        }
    }

    /// Gives an address space a new id, and a journal in which `client` claims its images.
    fn renew(&self, pid: Pid, withdrawn: Withdrawn, client: ClientId) -> NewSpace {
        let id = self.tasks.pager.next_id();
        let journal = Journal::begin(client, &withdrawn.map);
        match &journal {
            Ok(journal) => {
                let (observer, uffd) = (&withdrawn.observer, withdrawn.uffd.as_fd());
                observer.renamed(withdrawn.id, id, uffd, journal.as_fd());
            }
            Err(error) => tracing::error!(%pid, %error, "no journal for its address space"),
        }
        NewSpace {
            id: Some(id),
            pid: withdrawn.pid,
            uffd: withdrawn.uffd,
            map: withdrawn.map,
            connect: self.connect(),
            observer: withdrawn.observer,
            claims: Some(withdrawn.claims),
            journal: journal.ok(),
            ahead: None,
        }
    }
}
