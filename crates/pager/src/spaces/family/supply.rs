//! Requests pages from the stores of a family and installs what arrives.

use super::shared::Needed;
use super::{Family, Holder, PAUSE, Postponed, SHORTAGE};
use crate::bits;
use crate::journal::settle_present;
use crate::spaces::claims::Probe;
use crate::spaces::space::{Need, Outcome};
use crate::spaces::store::{Arrival, Urgency};
use crate::spaces::{Finish, SpaceId};
use dunlin_cluster::page_map::{PAGE, Place, SHARED, Target, Want};
use dunlin_proto::ids::ImageId;
use dunlin_sys::pagemap;
use std::ops::Range;
use std::time::{Duration, Instant};

/// The number of pages from the faults connection after which we look at events again.
const PAGES_PER_TURN: u32 = 64;
/// A fault takes one more page from the bulk for so many that faults have taken before.
const OVERTAKING_SHARE: u64 = 4;
/// How many pages a fault takes from a stock. Comparing one more costs a small part of the round trip.
const STOCK_CLUSTER: u64 = 4;
/// The longest time for which the bulk waits while a page is expected on the faults connection.
pub(super) const MAX_BULK_DELAY: Duration = Duration::from_micros(150);

impl Family {
    /// Handles a page fault: installs zeros, or requests the page together with those that the program will probably
    /// need next.
    pub(super) fn fault(&mut self, index: usize, page: u64) -> Outcome {
        if let Some((pause, _)) = self.slowed {
            std::thread::sleep(pause);
        }
        let needed = match self.needed(index, page) {
            Ok(needed) => needed,
            Err(error) => {
                self.abandon(index, &error);
                return Outcome::Gone;
            }
        };
        let Needed { need, keeper, at } = needed;
        let (image, source, asked) = match need {
            Need::Nothing => return Outcome::Done,
            Need::Page { image, source, asked } => (image, source, asked),
            Need::Gone => {
                self.finish(index, Finish::Gone);
                return Outcome::Gone;
            }
        };
        self.pace.fault(Instant::now());
        self.spaces[keeper].map.faulted(at);
        let Some(holder) = self.holders.get(&image).filter(|h| h.store.is_up()) else {
            return Outcome::Done;
        };
        let is_in_bulk = asked && !holder.store.arrives_soon(source);
        if !asked || is_in_bulk {
            let is_stocked = !asked && at >= SHARED && holder.rests.is_some();
            let cluster = is_stocked.then(|| self.spaces[keeper].map.ahead(at, STOCK_CLUSTER));
            let want = cluster.flatten().unwrap_or(Want {
                image,
                source,
                pages: 1,
            });
            self.ask_now(keeper, want);
        }
        if let Some(holder) = self.holders.get_mut(&image) {
            // Send now and not at the end of the turn, because the program waits.
            holder.store.flush();
        }
        if self.slowed.is_some() {
            return Outcome::Done;
        }
        let end = at + (self.spaces[index].read_ahead(page) - page);
        let mut at = at + PAGE;
        if is_in_bulk {
            self.overtake_bulk(keeper, at..end, image, source + PAGE);
        }
        while at < end {
            match self.spaces[keeper].map.ahead(at, (end - at) / PAGE) {
                Some(want) if want.image == image || want.image.is_loan() && self.is_up(want.image) => {
                    self.ask_now(keeper, want)
                }
                Some(_) | None => at += 64 * PAGE,
            }
        }
        Outcome::Done
    }

    /// Requests the first pages at these addresses again, as far as the bulk has asked for them. They cross the link twice,
    /// so their number grows only while the bulk stands still.
    fn overtake_bulk(&mut self, keeper: usize, addresses: Range<u64>, image: ImageId, source: u64) {
        let Some(holder) = self.holders.get_mut(&image) else {
            return;
        };
        let is_in_bulk = |bit: &u64| {
            let (address, source) = (addresses.start + bit * PAGE, source + bit * PAGE);
            address < addresses.end
                && self.spaces[keeper].map.lookup(address)
                    == Place::Away {
                        image,
                        source,
                        asked: true,
                    }
                && !holder.store.arrives_soon(source)
        };
        let count = (0..(holder.overtaken / OVERTAKING_SHARE).min(63))
            .take_while(is_in_bulk)
            .count() as u64;
        holder.overtaken += 1 + count;
        if count > 0 {
            let pages = (1 << count) - 1;
            holder.store.request(Want { image, source, pages }, Urgency::Now);
        }
    }

    fn is_up(&self, image: ImageId) -> bool {
        self.holders.get(&image).is_some_and(|it| it.store.is_up())
    }

    pub(super) fn ask_for(&mut self, want: Want, urgency: Urgency) {
        if let Some(holder) = self.holders.get_mut(&want.image) {
            holder.store.request(want, urgency);
        }
        for space in &mut self.spaces {
            space.map.set_asked(want, true);
        }
    }

    /// `ready` has the images whose connections poll(2) has reported.
    pub(super) fn take_arrivals(&mut self, ready: &[ImageId]) {
        let now = Instant::now();
        for image in self.holders.keys().copied().collect::<Vec<_>>() {
            if let Some(holder) = self.holders.get_mut(&image) {
                holder.store.tick(now);
                // A tree has an image for each process, and most of them are silent.
                let store = &holder.store;
                if store.is_up() && !store.is_urgent() && !store.is_ready(true) && !ready.contains(&image) {
                    holder.bulk_waits_since = None;
                    continue;
                }
            }
            let mut pages = 0;
            while pages < PAGES_PER_TURN {
                let Some(arrival) = self.take(image, Urgency::Now) else {
                    break;
                };
                if let Arrival::Pages { present, .. } = &arrival {
                    pages += present.count_ones();
                }
                self.arrived(image, arrival);
            }
            // Take no more data while some cannot be installed. While a program waits for a page, the bulk waits too,
            // but only for a limited time.
            if self.postponed.is_empty() && !self.bulk_waits(image, now) {
                match self.take(image, Urgency::Later) {
                    Some(Arrival::Pages { want, present, data }) => {
                        self.holders.entry(image).and_modify(|holder| holder.overtaken = 0);
                        self.install_in_steps(Postponed { want, present, data });
                    }
                    Some(arrival) => self.arrived(image, arrival),
                    None => {}
                }
                self.pace.stepped();
            }
        }
    }

    /// Installs a piece of the bulk in steps, and answers faults between them.
    fn install_in_steps(&mut self, piece: Postponed) {
        let Postponed { want, present, data } = piece;
        let mut left = want.pages;
        while left != 0 {
            let step = self.pace.step_pages(Instant::now());
            if step == 64 && left == want.pages {
                return self.install(Postponed { want, present, data });
            }
            let pages = bits::each(left).take(step as usize).map(|bit| 1u64 << bit).sum();
            let part = Want { pages, ..want };
            // Bits and data both count from the first page of `want`, so they stay as they are.
            let outcome = self.install_part(part, present, &data);
            left &= !pages;
            self.pace.stepped();
            if outcome == Outcome::Changing {
                // Install the whole piece again after the events are read.
                return self.postponed.push_back(Postponed { want, present, data });
            }
            let ready = self.poll(Some(Duration::ZERO));
            self.read_events(&ready.spaces);
            for image in ready.holders {
                while let Some(arrival) = self.take(image, Urgency::Now) {
                    self.arrived(image, arrival);
                }
            }
        }
        self.pool.give(data);
    }

    /// Whether the bulk must wait this time.
    fn bulk_waits(&mut self, image: ImageId, now: Instant) -> bool {
        let Some(holder) = self.holders.get_mut(&image) else {
            return true;
        };
        if holder.store.is_urgent() {
            holder.bulk_waits_since.get_or_insert(now);
        }
        let waits = holder.bulk_delay(now).is_some();
        if !waits {
            holder.bulk_waits_since = None;
        }
        waits
    }

    fn take(&mut self, image: ImageId, urgency: Urgency) -> Option<Arrival> {
        self.holders.get_mut(&image)?.store.take(urgency, &mut self.pool)
    }

    pub(super) fn arrived(&mut self, image: ImageId, arrival: Arrival) {
        match arrival {
            Arrival::Pages { want, present, data } => self.install(Postponed { want, present, data }),
            Arrival::Known { from, to, present } => {
                for space in &mut self.spaces {
                    space.map.keep_only(image, from, to, &present);
                    space.recheck |= space.has_waiting();
                }
                self.recheck_windows();
            }
            Arrival::Up => {
                if let Some(holder) = self.holders.get_mut(&image) {
                    holder.need.claimed();
                }
                let attached = self.holders.values().all(|h| h.need.is_claimed());
                for space in &self.spaces {
                    space
                        .shared
                        .update(|s| (s.attached, s.trouble) = (s.attached || attached, None));
                }
                self.ask_for_waiting();
            }
            Arrival::Down { asked, why } => {
                for space in &mut self.spaces {
                    asked.iter().for_each(|want| space.map.set_asked(*want, false));
                    space.shared.update(|s| s.trouble = Some(format!("{image:?}: {why}")));
                }
            }
            Arrival::Released => drop(self.holders.remove(&image)),
        }
    }

    /// Requests the pages of threads that began to wait before the connection existed.
    fn ask_for_waiting(&mut self) {
        let waiting: Vec<(SpaceId, u64)> = self
            .spaces
            .iter()
            .flat_map(|s| s.waiting().map(|page| (s.shared.id, page)))
            .collect();
        for (id, page) in waiting {
            if let Some(index) = self.index_of(id) {
                self.fault(index, page);
            }
        }
    }

    fn install(&mut self, piece: Postponed) {
        match self.install_part(piece.want, piece.present, &piece.data) {
            Outcome::Changing => self.postponed.push_back(piece),
            Outcome::Done | Outcome::Short | Outcome::Gone => self.pool.give(piece.data),
        }
    }

    /// Installs the pages of `want` in every address space. Returns [`Outcome::Changing`] if that must be repeated.
    fn install_part(&mut self, want: Want, present: u64, data: &[u8]) -> Outcome {
        let mut retry = false;
        match self.install_shared(want, present, data) {
            Outcome::Done => {}
            Outcome::Short => {
                std::thread::sleep(PAUSE);
                retry = true;
            }
            Outcome::Changing | Outcome::Gone => retry = true,
        }
        for index in (0..self.spaces.len()).rev() {
            if want.image.is_loan() && !self.spaces[index].map.is_asked(want) {
                continue;
            }
            let watch = self.watch_probes(index, want, present);
            let outcome = self.spaces[index].install(want, present, data);
            self.check_probes(index, watch);
            match outcome {
                Ok(Outcome::Done) => {}
                Ok(Outcome::Changing) => retry = true,
                Ok(Outcome::Short) => {
                    self.spaces[index].shared.update(|s| s.trouble = Some(SHORTAGE.into()));
                    std::thread::sleep(PAUSE);
                    retry = true;
                }
                Ok(Outcome::Gone) => self.finish(index, Finish::Gone),
                Err(error) => self.abandon(index, &error),
            }
        }
        if retry { Outcome::Changing } else { Outcome::Done }
    }

    pub(super) fn retry(&mut self) {
        for _ in 0..self.postponed.len() {
            // The events tell why the address space changed.
            self.read_events(&self.spaces.iter().map(|s| s.shared.id).collect::<Vec<_>>());
            if let Some(piece) = self.postponed.pop_front() {
                self.install(piece);
            }
        }
    }

    /// Answers threads whose pages turned out not to be elsewhere.
    pub(super) fn recheck(&mut self) {
        for index in (0..self.spaces.len()).rev() {
            if !std::mem::take(&mut self.spaces[index].recheck) {
                continue;
            }
            let id = self.spaces[index].shared.id;
            let waiting: Vec<u64> = self.spaces[index].waiting().collect();
            for page in waiting {
                // When an address space ends, the indices of the others change.
                if self.spaces.get(index).is_none_or(|s| s.shared.id != id) {
                    break;
                }
                match self.needed(index, page).map(|needed| needed.need) {
                    Ok(Need::Nothing | Need::Page { .. }) => {}
                    Ok(Need::Gone) => self.finish(index, Finish::Gone),
                    Err(error) => self.abandon(index, &error),
                }
            }
        }
    }

    /// Sends the requests of this turn.
    pub(super) fn ask(&mut self) {
        if self.post_copy_at.take_if(|at| *at <= Instant::now()).is_some() {
            self.survey();
        }
        self.slowed.take_if(|it| it.1 <= Instant::now());
        self.rested_at = None;
        if self.post_copy_at.is_none() && self.slowed.is_none() {
            self.ask_for_bulk();
        }
        for holder in self.holders.values_mut() {
            holder.store.flush();
        }
    }

    /// Asks the holders which of the missing pages have content.
    fn survey(&mut self) {
        for (image, holder) in self.holders.iter_mut().filter(|it| !it.0.is_loan()) {
            let maps = self.spaces.iter().map(|space| &space.map);
            let lacking = maps.filter(|map| map.has_unasked(*image));
            let mut ranges: Vec<_> = lacking.flat_map(|map| map.sources(*image)).collect();
            // One request for the pages of a small region tells as much, and each scan delays the bulk.
            ranges.retain(|(_, pages)| *pages > 64);
            ranges.sort_unstable();
            ranges.dedup();
            holder.store.survey(ranges);
        }
    }

    fn ask_for_bulk(&mut self) {
        let (now, mut resting) = (Instant::now(), Vec::new());
        let (is_pressed, is_running) = (self.pace.is_pressed(now), self.pace.is_running(now));
        for (image, Holder { store, rests, .. }) in &mut self.holders {
            let rests = rests
                .as_mut()
                .filter(|it| is_running && (store.is_comparing() || it.is_catching_up(now)));
            store.narrow(is_pressed || rests.is_some());
            let Some(rests) = rests else { continue };
            if store.has_bulk() {
                resting.push(*image);
            } else if !rests.is_over(now) {
                resting.push(*image);
                self.rested_at = self.rested_at.into_iter().chain([rests.next_look(now)]).min();
            }
        }
        if self
            .holders
            .iter()
            .all(|(image, it)| image.is_loan() && it.recalled == 0)
        {
            return;
        }
        for index in 0..self.spaces.len() {
            loop {
                let holders = &self.holders;
                let ready = |image: ImageId| {
                    let is_wanted = |it: &Holder| it.recalled > 0 || !image.is_loan();
                    !resting.contains(&image) && holders.get(&image).is_some_and(|h| is_wanted(h) && h.store.has_room())
                };
                let Some(want) = self.spaces[index].map.next(ready) else {
                    break;
                };
                if let Some(holder) = self.holders.get_mut(&want.image) {
                    holder.recalled = holder.recalled.saturating_sub(want.pages.count_ones().into());
                }
                self.ask_for(want, Urgency::Later);
            }
        }
    }

    /// If processes are sought and this address space has no PID yet: the first page that it is about to get, and for
    /// each process whether it lacks that page.
    fn watch_probes(&self, index: usize, want: Want, present: u64) -> Option<(u64, Vec<bool>)> {
        if self.probes.is_empty() || self.spaces[index].shared.status().pid.is_some() {
            return None;
        }
        let targets = self.spaces[index].map.targets(want);
        let is_private = |t: &&Target| t.address < SHARED && present >> t.bit & 1 == 1;
        let target = targets.iter().find(is_private)?;
        Some((
            target.address,
            self.probes.iter().map(|p| !has_page(p, target.address)).collect(),
        ))
    }

    /// If the page is now in a process that lacked it, the address space is probably that process's, because this
    /// thread installs nothing else meanwhile. The process may have made a page of its own at the same address and
    /// moment, so this must happen twice.
    fn check_probes(&mut self, index: usize, watch: Option<(u64, Vec<bool>)>) {
        let Some((address, lacked)) = watch else { return };
        let shared = self.spaces[index].shared.clone();
        let mut lacked = lacked.into_iter();
        let (registry, map) = (&self.registry, &mut self.spaces[index].map);
        self.probes.retain_mut(|probe| {
            if lacked.next() != Some(true) || !has_page(probe, address) {
                return true;
            }
            if probe.suspect.replace(shared.id) != Some(shared.id) {
                return true;
            }
            // The journal of an earlier daemon may have pages as elsewhere that the process has changed since.
            if let Err(error) = settle_present(map, &probe.pagemap) {
                tracing::debug!(%error, probe.pid, "a process has ended just as it was identified");
                return false;
            }
            let found = registry.spaces().get(&shared.id).cloned();
            shared.update(|status| status.pid = Some(probe.pid));
            // The caller may have given up. The address space has its PID all the same.
            let _ = found.map(|found| probe.answer.send(found));
            false
        });
    }
}

fn has_page(probe: &Probe, address: u64) -> bool {
    let entry = pagemap::entries(&probe.pagemap, address, 1)
        .ok()
        .and_then(|mut entries| entries.next());
    entry.is_some_and(pagemap::Entry::has_content)
}
