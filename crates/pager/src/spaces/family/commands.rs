//! Carries out what others ask of a family.

use super::Family;
use crate::spaces::claims::{Claims, Command};
use crate::spaces::{Finish, SpaceId, Withdrawn};
use dunlin_proto::ids::ImageId;

impl Family {
    pub(super) fn take_commands(&mut self) {
        while let Ok(command) = self.commands.try_recv() {
            match command {
                Command::Withdraw { space, answer } => {
                    let withdrawn = self.index_of(space).and_then(|index| self.withdraw(index));
                    if let Err(lost) = answer.send(withdrawn) {
                        // Nobody received the address space. As in `abandon`, its program waits.
                        std::mem::forget(lost);
                    }
                }
                Command::Recall {
                    space,
                    image,
                    ranges,
                    answer,
                } => {
                    // This fails if the caller has given up.
                    let _ = answer.send(self.recall(space, image, &ranges));
                }
                Command::GiveUp { space, answer } => {
                    let missing = self.index_of(space).map(|index| self.give_up(index));
                    let _ = answer.send(missing.unwrap_or_default());
                }
                Command::PostCopy(at) => self.post_copy_at = self.post_copy_at.map(|planned| planned.min(at)),
                Command::Identify(probe) => {
                    self.probes.push(probe);
                    self.ask_to_identify();
                }
                Command::Missing(space, answer) => {
                    let _ = answer.send(self.index_of(space).map(|it| self.missing(it)).unwrap_or_default());
                }
                Command::BeginLending {
                    space,
                    lending,
                    is_new,
                    answer,
                } => {
                    let _ = answer.send(self.begin_lending(space, lending, is_new));
                }
                Command::EndLending(space, _done) => self.end_lending(space),
                Command::SlowDown(pause, until) => self.slowed = Some((pause, until)),
                Command::RecallLoan(loan, pages) => self.recall_loan(loan, pages),
            }
        }
    }

    fn recall(&mut self, id: SpaceId, image: ImageId, ranges: &[(u64, u64)]) -> bool {
        let Some(index) = self.index_of(id) else { return false };
        let idle = self.postponed.is_empty() && self.holders.get(&image).is_some_and(|h| h.store.is_idle());
        let space = &mut self.spaces[index];
        if space.ahead.is_none() || !space.map.is_drained() || !idle {
            return false;
        }
        for (start, pages) in ranges {
            space.map.recall(*start, *pages, image);
        }
        space.shared.status().away = space.map.per_image().clone();
        true
    }

    fn give_up(&mut self, index: usize) -> Vec<(ImageId, u64, u64)> {
        let space = &mut self.spaces[index];
        space.is_given_up = true;
        space.recheck = true;
        self.missing(index)
    }

    fn withdraw(&mut self, index: usize) -> Option<Withdrawn> {
        if !self.spaces[index].uffd.is_alive() {
            // The process has executed another program, so its memory does not concern us.
            self.finish(index, Finish::Gone);
            return None;
        }
        let mut space = self.spaces.remove(index);
        self.is_parted |= !space.map.shared_per_image().is_empty();
        space.map.forget_asked();
        space.recall_outdated();
        let claim_of = |image: &ImageId| (*image, self.holders.get(image).map(|h| h.claim.clone()));
        let held = if space.ahead.is_some() {
            // Images without missing pages are kept too, because their pages may have to be fetched again.
            space.map.images().map(|image| claim_of(&image)).collect()
        } else {
            space.map.per_image().keys().map(claim_of).collect()
        };
        self.registry.spaces().remove(&space.shared.id);
        self.observer.finished(space.shared.id, Finish::Withdrawn);
        space.shared.finish(Finish::Withdrawn);
        let pid = space.shared.status().pid;
        let claims = Claims::new(held, self.handle.bell.clone());
        Some(Withdrawn {
            id: space.shared.id,
            family: self.client,
            observer: self.observer.clone(),
            pid,
            uffd: space.uffd,
            map: space.map,
            claims,
        })
    }
}
