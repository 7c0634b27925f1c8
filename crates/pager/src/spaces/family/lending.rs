//! The pages that programs have in loans. They return only on a fault, or when they are recalled. See docs/design/lending.md.

use super::{Family, Holder};
use crate::spaces::link::Link;
use crate::spaces::needs::Need;
use crate::spaces::store::Urgency;
use crate::spaces::{LendError, SpaceId};
use dunlin_cluster::page_map::{Lending, Lot, Want};
use dunlin_proto::ids::ImageId;
use dunlin_sys::uffd::Watch;

/// How many pages an address space without a PID gets, so that its process shows.
const PAGES_TO_IDENTIFY: usize = 8;

impl Family {
    /// See [`SpaceHandle::begin_lending`](crate::spaces::SpaceHandle::begin_lending).
    pub(super) fn begin_lending(
        &mut self,
        id: SpaceId,
        mut lending: Lending,
        is_new: bool,
    ) -> Result<Vec<Lot>, LendError> {
        let (index, loan) = (self.at_rest(id).ok_or(LendError::Finished)?, lending.loan);
        if self.spaces[index].is_ending() {
            return Err(LendError::Finished);
        }
        if self.holders.get(&loan).map_or(!is_new, |it| it.done) {
            return Err(LendError::Released);
        }
        let space = &mut self.spaces[index];
        for &(start, end) in &lending.mappings {
            space
                .uffd
                .register(start, end - start, Watch::MISSING)
                .map_err(|it| LendError::Refused(it.to_string()))?;
        }
        lending.lots.retain(|lot| space.map.may_lend(*lot, loan));
        let lots = lending.lots.clone();
        space
            .begin_lending(lending)
            .map_err(|it| LendError::Refused(it.to_string()))?;
        self.holders.entry(loan).or_insert_with(|| {
            let link = Link::new(loan, self.client, self.connect.clone(), self.handle.bell.clone());
            Holder::new(link, Need::new(&self.registry, loan))
        });
        Ok(lots)
    }

    pub(super) fn end_lending(&mut self, id: SpaceId) {
        if let Some(index) = self.at_rest(id) {
            self.spaces[index].end_lending();
        }
    }

    /// Reads all events of a stopped process. A journal does not count the records that follow a read with events.
    fn at_rest(&mut self, id: SpaceId) -> Option<usize> {
        while self.read_events(&[id]) > 0 {}
        self.index_of(id)
    }

    /// Has the bulk bring about so many pages of a loan.
    pub(super) fn recall_loan(&mut self, loan: ImageId, pages: u64) {
        if let Some(holder) = self.holders.get_mut(&loan) {
            holder.recalled = pages;
        }
    }

    /// Requests pages that a program is about to use. Its relatives get those of a loan only if they ask for them too.
    pub(super) fn ask_now(&mut self, index: usize, want: Want) {
        match self.holders.get_mut(&want.image).filter(|_| want.image.is_loan()) {
            Some(holder) => {
                holder.store.request(want, Urgency::Now);
                self.spaces[index].map.set_asked(want, true);
            }
            None => self.ask_for(want, Urgency::Now),
        }
    }

    /// Only an arriving page shows the process of an address space, and loans have no bulk.
    pub(super) fn ask_to_identify(&mut self) {
        for index in 0..self.spaces.len() {
            if self.spaces[index].shared.status().pid.is_some() {
                continue;
            }
            for _ in 0..PAGES_TO_IDENTIFY {
                let holders = &self.holders;
                let is_up = |it: ImageId| it.is_loan() && holders.get(&it).is_some_and(|it| it.store.is_up());
                if let Some(want) = self.spaces[index].map.next(is_up) {
                    self.ask_now(index, Want { pages: 1, ..want });
                }
            }
        }
    }
}
