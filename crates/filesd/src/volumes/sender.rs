//! Copies a volume in rounds while it is used. Each round sends what has changed during the one before. The last one holds
//! the calls.

use super::Volume;
use super::census::{Census, Difference};
use super::content::Feed;
use super::lead::{Aim, Lead};
use super::outsiders::{Fence, Outsiders};
use super::renaming;
use super::staging::Staging;
use super::steps::{CopyStep, Receipt, SessionState, Shape, Spot};
use super::tree::{Look, MAX_NAMES, Tree, properties_of, reopen};
use crate::server::{BLOCK, Dirt, Movable, Passage, Server};
use dunlin_files::local::{Inode, stat_at};
use dunlin_transport::Channel;
use rustix::fs::OFlags;
use std::collections::{HashMap, HashSet};
use std::io;
use std::os::fd::OwnedFd;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// The most bytes that are sent while the calls are held. Each round that fails to halve the work allows as much more.
const LAST_ROUND: u64 = 2 << 20;
/// What a changed name or file counts for, beside its content.
const PER_FILE: u64 = 4 << 10;
const MAX_ROUNDS: usize = 64;
/// How long the other side may be silent. It may write much back to its disk, or read many names.
pub(super) const PATIENCE: Duration = Duration::from_secs(300);
/// The same while the calls are held, and how long those under way may take.
const HELD_PATIENCE: Duration = Duration::from_secs(4);
/// A call that takes longer than this, such as a large fsync(2), so often gets time to end while the others go on.
const BRIEF_HOLDS: (Duration, u32) = (Duration::from_millis(20), 8);
/// The pause between the rounds of a copy that is close. A round that takes less counts as close.
const REST: Duration = Duration::from_millis(250);
/// After so many rounds that leave three quarters of the work, the writers are too fast for a copy ahead.
const MAX_FUTILE: u32 = 2;
/// How long the handover leaves the CPUs to the end of the freeze, and to the requests that have waited for that.
const AFTER_COMMIT: Duration = Duration::from_millis(20);

/// A volume that is to be copied.
pub(super) struct Original<'a> {
    pub tree: Tree<'a>,
    pub server: &'a Server,
    pub movable: &'a Movable,
    pub epoch: u64,
    /// Gets the bytes that are left of the present round.
    pub left: &'a AtomicU64,
    pub outsiders: Outsiders<'a>,
    /// If the copy goes ahead of a move.
    pub lead: Option<&'a Lead>,
    pub volume: &'a Volume,
}

struct Sender<'a> {
    original: &'a Original<'a>,
    feed: Feed<'a>,
    /// What the copy has after the present round, but for `dirt`.
    census: Census,
    dirt: HashMap<Inode, Dirt>,
    staging: Staging,
    /// While programs use the files without the view: those that they may have changed through a mapping.
    suspects: Option<HashSet<Inode>>,
}

/// The steps for the names of a round, and about how many bytes it has.
type Plan = (Vec<CopyStep>, u64);

impl Original<'_> {
    /// Afterwards the other node has a whole copy, and the calls are held. After an error they go on.
    pub fn send(&self, channel: Channel) -> io::Result<Fence> {
        let Movable {
            turnstile, tracking, ..
        } = self.movable;
        let copied = |bytes| {
            tracking.copied(bytes);
            self.advance(bytes)
        };
        let mut sender = Sender {
            original: self,
            feed: Feed::new(channel, &copied),
            census: Census::new()?,
            dirt: HashMap::new(),
            staging: Staging::default(),
            suspects: None,
        };
        let result = sender.run().inspect_err(|_| turnstile.set(Passage::Open));
        tracking.end();
        if self.lead.is_some_and(|it| it.aim() == Aim::Discard) {
            let _ = sender
                .feed
                .set_patience(HELD_PATIENCE)
                .and_then(|()| sender.feed.confirm(&CopyStep::Discard));
        }
        // To close a group waits for a grace period of the kernel, and to free many names takes a CPU from the vote.
        let unused = (sender.census, sender.staging);
        crate::reactor::after(REST, "copied", move || drop(unused));
        result
    }

    /// Counts work of the present round as done. Fails if the copy is not wanted any more.
    fn advance(&self, work: u64) -> io::Result<()> {
        let left = self.left.load(Ordering::Relaxed).saturating_sub(work);
        self.left.store(left, Ordering::Relaxed);
        self.check_wanted()
    }

    fn check_wanted(&self) -> io::Result<()> {
        match self.lead.map(Lead::aim) {
            Some(Aim::Discard | Aim::Stop) => Err(io::Error::other("its programs have not moved")),
            Some(Aim::KeepClose | Aim::HandOver) | None => Ok(()),
        }
    }
}

impl Sender<'_> {
    fn run(&mut self) -> io::Result<Fence> {
        let first = self.begin()?;
        let mut work = self.round(first)?;
        if let Some(lead) = self.original.lead {
            work = self.keep_close(lead, work)?;
            std::thread::sleep(AFTER_COMMIT);
        }
        if self.suspects.is_some() {
            work = self.compare_suspects()?;
        }
        tracing::debug!("the handover of a volume begins");
        self.catch_up(work)
    }

    fn begin(&mut self) -> io::Result<Plan> {
        let original = self.original;
        self.hold_calls()?;
        original.movable.tracking.take();
        self.resume_calls()?;
        let (now, mut old) = (
            self.census
                .take(original.tree, original.server, std::iter::empty())?
                .now,
            Vec::new(),
        );
        let Volume { disk, .. } = original.volume;
        if original.lead.is_some() && (disk.is_plain() || disk.is_layer) {
            let is_bypassed = disk.is_plain() || original.outsiders.check(&now).is_err();
            self.suspects = is_bypassed.then(|| original.outsiders.mapped(&now)).transpose()?;
        } else if disk.is_plain() {
            original.volume.await_view(&now)?;
        } else {
            original
                .outsiders
                .check(&now)
                .inspect_err(|_| original.volume.want_view())?;
        }
        self.feed.receipt()?;
        self.feed.send(&CopyStep::Begin(original.epoch, now.taken()))?;
        loop {
            match self.feed.receipt()? {
                Receipt::Has(some) if old.len() <= MAX_NAMES => old.extend(some),
                Receipt::Done => break,
                _ => return Err(io::ErrorKind::InvalidData.into()),
            }
        }
        let before = renaming::pair(old, &now);
        distrust(&mut self.dirt, before.files.keys());
        Ok(self.plan_for(Difference { before, now }))
    }

    /// Sends a round that is not the last, and returns its work.
    fn round(&mut self, (steps, work): Plan) -> io::Result<u64> {
        let began = Instant::now();
        self.send_round(&steps)?;
        let sent = began.elapsed();
        self.feed
            .confirm(if work > 0 { &CopyStep::Sync } else { &CopyStep::Check })?;
        tracing::debug!(work, ?sent, synced = ?began.elapsed(), "a round of a volume is sent");
        self.original.left.store(0, Ordering::Relaxed);
        Ok(work)
    }

    /// Follows the changes until the programs have moved, and slows no writer. Returns the work of the last round.
    fn keep_close(&mut self, lead: &Lead, mut last: u64) -> io::Result<u64> {
        let (mut futile, mut is_close) = (0, last <= LAST_ROUND);
        loop {
            if is_close || futile == MAX_FUTILE {
                lead.release_move();
                lead.rest(REST);
            }
            if lead.aim() != Aim::KeepClose {
                return self.original.check_wanted().map(|()| last);
            }
            if futile == MAX_FUTILE {
                // More rounds would only take the link from the memory.
                self.note_events();
                self.feed.confirm(&CopyStep::Check)?;
                continue;
            }
            let (began, plan) = (Instant::now(), self.plan()?);
            let work = self.round(plan)?;
            is_close = work <= LAST_ROUND || began.elapsed() < REST;
            futile = if is_close {
                0
            } else {
                futile + u32::from(work > last / 4 * 3)
            };
            last = work;
        }
    }

    /// No event tells of a store to a mapping. So the files that may have had one are compared again, once all use the view.
    fn compare_suspects(&mut self) -> io::Result<u64> {
        self.original.volume.await_view(&self.census.all)?;
        self.note_events();
        let is_writable = |it: &OwnedFd| rustix::fs::fcntl_getfl(it).is_ok_and(|it| it.contains(OFlags::RDWR));
        let open = self
            .original
            .server
            .table
            .all_files()
            .1
            .into_iter()
            .filter(|it| is_writable(&it.file));
        let all = Vec::from_iter(
            self.suspects
                .take()
                .into_iter()
                .flatten()
                .chain(open.flat_map(|it| it.inode())),
        );
        distrust(&mut self.dirt, all.iter());
        let plan = self.plan()?;
        self.round(plan)
    }

    fn catch_up(&mut self, mut last: u64) -> io::Result<Fence> {
        let (Original { outsiders, server, .. }, mut fence) = (self.original, None);
        // A round after a pause does not show how fast the writers are.
        let (mut allowed, mut has_paused) = (LAST_ROUND, self.original.lead.is_some());
        for _ in 0..MAX_ROUNDS {
            if last <= allowed && fence.is_none() {
                (fence, has_paused) = (Some(self.approach()?), true);
            }
            let may_be_last = last <= allowed && !has_paused;
            if let Some(fence) = fence.as_mut().filter(|_| may_be_last) {
                self.hold_calls()?;
                outsiders.confirm(server, fence)?;
            }
            let (held_at, (steps, work)) = (Instant::now(), self.plan()?);
            if let Some(fence) = fence.take_if(|_| may_be_last && work <= allowed) {
                self.send_round(&steps).and_then(|()| self.seal())?;
                tracing::info!(work, took = ?held_at.elapsed(), "the last round of a volume is sent");
                return Ok(fence);
            }
            self.resume_calls()?;
            if !std::mem::take(&mut has_paused) && work > allowed.max(last / 2) {
                self.original.movable.tracking.slow_writers();
                allowed += LAST_ROUND;
            }
            last = self.round((steps, work))?;
            if fence.is_some() {
                self.stage()?;
            }
        }
        Err(io::Error::other("its files change faster than they are copied"))
    }

    /// Does all that grows with the volume or with its open files, while the calls go on.
    fn approach(&mut self) -> io::Result<Fence> {
        self.feed.send(&CopyStep::Approach)?;
        self.feed.confirm(&CopyStep::Sync)?;
        let Original { outsiders, server, .. } = self.original;
        let fence = outsiders.fence(server, || {
            self.note_events();
            self.census.is_undisturbed
        })?;
        // No event tells of a new link outside the volume, or of a new mount.
        self.census.distrust();
        let plan = self.plan()?;
        self.round(plan)?;
        self.stage().map(|()| fence)
    }

    fn stage(&mut self) -> io::Result<()> {
        self.staging
            .update(self.original.server, &self.census, &mut self.feed)?;
        self.feed.confirm(&CopyStep::Check)
    }

    fn hold_calls(&self) -> io::Result<()> {
        let (turnstile, (brief, times)) = (&self.original.movable.turnstile, BRIEF_HOLDS);
        for attempt in 1..=times {
            if turnstile.hold(brief) {
                break;
            }
            turnstile.set(Passage::Open);
            std::thread::sleep(brief * attempt);
        }
        match turnstile.hold(HELD_PATIENCE) {
            true => self.feed.set_patience(HELD_PATIENCE),
            false => Err(io::Error::other("a call on one of its files does not end")),
        }
    }

    fn resume_calls(&self) -> io::Result<()> {
        self.original.movable.turnstile.set(Passage::Open);
        self.feed.set_patience(PATIENCE)
    }

    /// Empties the kernel's queues. Returns whether another process has written, or any has changed something.
    fn note_events(&mut self) -> bool {
        let mut written = Vec::new();
        let is_complete = self
            .census
            .writes
            .drain(|file| written.push(stat_at(&file, b"").map(|it| Inode::of(&it))));
        distrust(&mut self.dirt, written.iter().flatten());
        self.suspects
            .iter_mut()
            .for_each(|it| it.extend(written.iter().flatten()));
        if !is_complete || written.iter().any(Result::is_err) {
            self.suspects
                .iter_mut()
                .for_each(|it| it.extend(self.census.all.files.keys()));
            distrust(&mut self.dirt, self.census.all.files.keys());
        }
        self.census.is_undisturbed &= is_complete && written.is_empty();
        self.census.note_events() || !is_complete || !written.is_empty()
    }

    fn plan(&mut self) -> io::Result<Plan> {
        let original = self.original;
        for (file, dirt) in original.movable.tracking.take() {
            self.dirt.entry(file).or_default().merge(dirt);
        }
        self.note_events();
        let difference = self
            .census
            .take(original.tree, original.server, self.dirt.keys().copied())?;
        Ok(self.plan_for(difference))
    }

    fn plan_for(&mut self, Difference { before: copy, now }: Difference) -> Plan {
        let tracking = &self.original.movable.tracking;
        for (spot, file) in &now.names {
            let (before, look) = (copy.files.get(file), &now.files[file]);
            if before != Some(look) || copy.names.get(spot) != Some(file) {
                // No event tells of truncate(2), or of a write through a link outside the volume.
                let was_written = |it: &Look| (it.size, it.modified) != (look.size, look.modified);
                self.dirt.entry(*file).or_insert_with(|| Dirt {
                    is_unknown: before.is_some_and(was_written) && !tracking.has(*file),
                    ..Dirt::default()
                });
            }
        }
        for (_, file) in copy
            .names
            .iter()
            .filter(|(spot, file)| now.names.get(*spot) != Some(*file))
        {
            // A directory may have been seen under two names, and only the other one was finished.
            self.dirt.entry(*file).or_default();
            self.staging.replace(*file);
        }
        let steps = renaming::steps(&copy, &now);
        self.census.put(now);
        let now = &self.census.all;
        for step in &steps {
            if let CopyStep::Make(spot, _) = step {
                self.dirt.entry(now.names[spot]).or_default().cut(0);
                self.staging.replace(now.names[spot]);
            }
            // The step changes the times of its directory.
            if let CopyStep::Make(spot, _) | CopyStep::Link(_, spot) | CopyStep::Remove(spot) = step
                && let Some(directory) = spot.split().and_then(|(above, _)| now.names.get(&above))
            {
                self.dirt.entry(*directory).or_default();
            }
        }
        self.dirt.retain(|file, _| now.files.contains_key(file));
        let bytes = self.dirt.iter().map(|(file, dirt)| {
            let Look {
                shape: Shape::Regular,
                size,
                taken,
                ..
            } = now.files[file]
            else {
                return 0;
            };
            let tail = size.saturating_sub(if dirt.is_unknown { 0 } else { dirt.tail.unwrap_or(size) });
            taken.min(tail + dirt.blocks.len() as u64 * BLOCK)
        });
        let work = bytes.sum::<u64>() + (steps.len() + self.dirt.len()) as u64 * PER_FILE;
        self.original.left.store(work, Ordering::Relaxed);
        (steps, work)
    }

    /// A file that has lost its name since the scan keeps its dirt.
    fn send_round(&mut self, steps: &[CopyStep]) -> io::Result<()> {
        for step in steps {
            self.original.advance(PER_FILE)?;
            self.feed.send(step)?;
        }
        let spot_of = |file: &Inode| Some((self.census.spots_of(*file).next()?.clone(), *file));
        let mut files = Vec::from_iter(self.dirt.keys().filter_map(spot_of));
        files.sort_unstable();
        for (spot, file) in files {
            self.original.advance(PER_FILE)?;
            let Some((found, look)) = self.find(file, &spot).map_err(|error| spot.blame(error))? else {
                continue;
            };
            let dirt = self.dirt.remove(&file).unwrap_or_default();
            self.feed.send(&CopyStep::Select(spot.clone()))?;
            if look.shape == Shape::Regular {
                let content = reopen(&found, OFlags::RDONLY).map_err(|error| spot.blame(error))?;
                self.feed
                    .send_content(&content, self.census.all.files[&file].size, &dirt)?;
            }
            let mut properties = properties_of(&found).map_err(|error| spot.blame(error))?;
            properties.changed = Some(self.original.server.table.change_time(file, look.changed));
            self.feed.send(&CopyStep::Finish(
                properties,
                self.original.server.table.number_of(file),
            ))?;
            // The server's own writes fill the kernel's queue too.
            self.note_events();
        }
        // Each pass over a map costs its capacity.
        self.dirt.shrink_to_fit();
        Ok(())
    }

    fn find(&self, file: Inode, spot: &Spot) -> io::Result<Option<(OwnedFd, Look)>> {
        let tree = self.original.tree;
        let found = match self.census.nameless.get(&file) {
            Some(held) => Some((held.try_clone()?, file, tree.look(held, b"")?.1)),
            None => tree.find(spot)?,
        };
        let same =
            found.filter(|(_, present, look)| *present == file && look.shape == self.census.all.files[&file].shape);
        Ok(same.map(|(found, _, look)| (found, look)))
    }

    fn seal(&mut self) -> io::Result<()> {
        let server = self.original.server;
        server
            .clients()?
            .into_iter()
            .try_for_each(|it| self.bequeath(None, it))?;
        if self.staging.update(server, &self.census, &mut self.feed)? {
            self.feed.send(&CopyStep::InheritStaged)?;
        } else {
            return Err(changed_outside());
        }
        for (file, holding) in server.held_locks()? {
            self.bequeath(file, holding)?;
        }
        self.feed.confirm(&CopyStep::Seal)?;
        (!self.note_events() && self.dirt.is_empty())
            .then_some(())
            .ok_or_else(changed_outside)
    }

    fn bequeath(&mut self, file: Option<Inode>, holding: SessionState) -> io::Result<()> {
        if let Some(file) = file {
            let spot = self.census.spots_of(file).next().ok_or_else(changed_outside)?;
            self.feed.send(&CopyStep::Select(spot.clone()))?;
        }
        self.feed.send(&CopyStep::Inherit(holding))
    }
}

fn distrust<'a>(dirt: &mut HashMap<Inode, Dirt>, files: impl Iterator<Item = &'a Inode>) {
    files.for_each(|file| dirt.entry(*file).or_default().is_unknown = true);
}

fn changed_outside() -> io::Error {
    io::Error::other("a process outside the nest changes its files")
}
