//! Copies a volume in rounds while it is used. Each round sends what has changed during the one before. The last one holds
//! the calls.

use super::content::Feed;
use super::outsiders::{Fence, Outsiders};
use super::renaming;
use super::steps::{CopyStep, Receipt, Shape, Spot};
use super::tree::{Inventory, Look, MAX_NAMES, Tree, has_vanished, properties_of, reopen};
use crate::server::{BLOCK, Dirt, Movable, Passage, Server};
use dunlin_files::local::{Inode, stat_at};
use dunlin_sys::write_watch::WriteWatch;
use dunlin_transport::Channel;
use rustix::fs::OFlags;
use std::collections::{HashMap, HashSet};
use std::io;
use std::os::fd::OwnedFd;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// The most bytes that are sent while the calls are held. Each round that fails to halve the work allows as much more.
const LAST_ROUND: u64 = 2 << 20;
/// What a changed name or file counts for, beside its content.
const PER_FILE: u64 = 4 << 10;
const MAX_ROUNDS: usize = 64;
/// How long the other side may be silent. It may write much back to its disk, or read many names.
pub(super) const PATIENCE: Duration = Duration::from_secs(300);
/// The same while the calls are held, and how long those under way may take.
const HELD_PATIENCE: Duration = Duration::from_secs(4);

/// A volume that is to be copied.
pub(super) struct Original<'a> {
    pub tree: Tree<'a>,
    pub server: &'a Server,
    pub movable: &'a Movable,
    pub epoch: u64,
    /// Gets the bytes that are left of the present round.
    pub left: &'a AtomicU64,
    pub outsiders: Outsiders<'a>,
}

struct Sender<'a> {
    original: &'a Original<'a>,
    feed: Feed<'a>,
    watch: WriteWatch,
    /// What the copy has after the present round, but for `dirt`.
    copy: Inventory,
    dirt: HashMap<Inode, Dirt>,
    /// The files that clients hold and that have no name.
    nameless: HashMap<Inode, OwnedFd>,
}

impl Original<'_> {
    /// Afterwards the other node has a whole copy, and the calls are held. After an error they go on.
    pub fn send(&self, channel: Channel) -> io::Result<Fence> {
        let Movable {
            turnstile, tracking, ..
        } = self.movable;
        // The caches must be gone before the calls are held, because those have the locks of their directories.
        let _visit = self.server.own_cache().map(|it| it.visit());
        let copied = |bytes| {
            tracking.copied(bytes);
            self.left.store(
                self.left.load(Ordering::Relaxed).saturating_sub(bytes),
                Ordering::Relaxed,
            );
        };
        let mut sender = Sender {
            original: self,
            feed: Feed::new(channel, &copied),
            watch: WriteWatch::new().map_err(|error| io::Error::other(format!("fanotify: {error}")))?,
            copy: Inventory::default(),
            dirt: HashMap::new(),
            nameless: HashMap::new(),
        };
        let result = sender.begin().and_then(|()| sender.catch_up());
        tracking.end();
        // To close a group waits for a grace period of the kernel.
        let (watch, copy) = (sender.watch, sender.copy);
        dunlin_files::spawn("copied", move || drop((watch, copy)));
        result.inspect_err(|_| turnstile.set(Passage::Open))
    }
}

impl Sender<'_> {
    fn begin(&mut self) -> io::Result<()> {
        let original = self.original;
        self.hold_calls()?;
        original.movable.tracking.take();
        self.resume_calls()?;
        let (now, mut old) = (self.scan()?, Vec::new());
        original.outsiders.check(&now)?;
        self.feed.receipt()?;
        self.feed.send(&CopyStep::Begin(original.epoch, now.taken()))?;
        loop {
            match self.feed.receipt()? {
                Receipt::Has(some) if old.len() <= MAX_NAMES => old.extend(some),
                Receipt::Done => break,
                _ => return Err(io::ErrorKind::InvalidData.into()),
            }
        }
        self.copy = renaming::pair(old, &now);
        self.distrust_all();
        Ok(())
    }

    fn catch_up(&mut self) -> io::Result<Fence> {
        let (Original { outsiders, server, .. }, mut fence) = (self.original, None);
        let (mut last, mut allowed) = (u64::MAX, LAST_ROUND);
        for _ in 0..MAX_ROUNDS {
            let may_be_last = last <= allowed;
            if may_be_last {
                let mut raised = fence.take().map_or_else(|| outsiders.fence(server), Ok)?;
                self.hold_calls()?;
                outsiders.confirm(server, &mut raised)?;
                fence = Some(raised);
            }
            let (steps, work) = self.plan()?;
            self.original.left.store(work, Ordering::Relaxed);
            if let Some(fence) = fence.take_if(|_| may_be_last && work <= allowed) {
                return self.send_round(&steps).and_then(|()| self.seal()).map(|()| fence);
            }
            self.resume_calls()?;
            if work > allowed.max(last / 2) {
                self.original.movable.tracking.slow_writers();
                allowed += LAST_ROUND;
            }
            self.send_round(&steps)?;
            self.feed.confirm(&CopyStep::Sync)?;
            last = work;
        }
        Err(io::Error::other("its files change faster than they are copied"))
    }

    fn hold_calls(&self) -> io::Result<()> {
        match self.original.movable.turnstile.hold(HELD_PATIENCE) {
            true => self.feed.set_patience(HELD_PATIENCE),
            false => Err(io::Error::other("a call on one of its files does not end")),
        }
    }

    fn resume_calls(&self) -> io::Result<()> {
        self.original.movable.turnstile.set(Passage::Open);
        self.feed.set_patience(PATIENCE)
    }

    fn distrust_all(&mut self) {
        for file in self.copy.files.keys() {
            self.dirt.entry(*file).or_default().is_unknown = true;
        }
    }

    /// Notes what other processes have written. Returns whether they have.
    fn note_outsiders(&mut self) -> bool {
        let mut written = Vec::new();
        let is_complete = self
            .watch
            .drain(|file| written.push(stat_at(&file, b"").map(|it| Inode::of(&it))));
        for file in written.iter().flatten() {
            self.dirt.entry(*file).or_default().is_unknown = true;
        }
        if !is_complete || written.iter().any(Result::is_err) {
            self.distrust_all();
        }
        !is_complete || !written.is_empty()
    }

    fn scan(&mut self) -> io::Result<Inventory> {
        let Original { tree, server, .. } = self.original;
        let mut all = tree.scan(|directory| self.watch.add(directory).map(|()| true))?;
        let (nodes, openings) = (server.table.all_nodes(), server.table.all_openings());
        let unlisted = Vec::from_iter(nodes.iter().filter(|it| !all.files.contains_key(&it.1.key.inode())));
        self.nameless.clear();
        for held in unlisted
            .iter()
            .map(|it| &it.1.file)
            .chain(openings.iter().map(|it| &it.1.file))
        {
            let (file, look) = tree.look(held, b"")?;
            if !all.files.contains_key(&file) {
                all.add(Spot::Spare(file), file, look);
                self.nameless.insert(file, reopen(held, OFlags::PATH)?);
            }
        }
        Ok(all)
    }

    /// Returns the steps for the names, and about how many bytes the round has.
    fn plan(&mut self) -> io::Result<(Vec<CopyStep>, u64)> {
        let tracking = &self.original.movable.tracking;
        for (file, dirt) in tracking.take() {
            self.dirt.entry(file).or_default().merge(dirt);
        }
        self.note_outsiders();
        let now = self.scan()?;
        for (spot, file) in &now.names {
            let (before, look) = (self.copy.files.get(file), &now.files[file]);
            if before != Some(look) || self.copy.names.get(spot) != Some(file) {
                // No event tells of truncate(2), or of a write through a link outside the volume.
                let was_written = |it: &Look| (it.size, it.modified) != (look.size, look.modified);
                self.dirt.entry(*file).or_insert_with(|| Dirt {
                    is_unknown: before.is_some_and(was_written) && !tracking.has(*file),
                    ..Dirt::default()
                });
            }
        }
        let steps = renaming::steps(&self.copy, &now);
        for step in &steps {
            if let CopyStep::Make(spot, _) = step {
                self.dirt.entry(now.names[spot]).or_default().cut(0);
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
        self.copy = now;
        Ok((steps, work))
    }

    /// One spot of each of these files.
    fn spots(&self, mut files: HashSet<Inode>) -> Vec<(Inode, Spot)> {
        let found = self.copy.names.iter().filter(|(_, file)| files.remove(file));
        found.map(|(spot, file)| (*file, spot.clone())).collect()
    }

    /// A file that has lost its name since the scan keeps its dirt.
    fn send_round(&mut self, steps: &[CopyStep]) -> io::Result<()> {
        steps.iter().try_for_each(|step| self.feed.send(step))?;
        for (file, spot) in self.spots(self.dirt.keys().copied().collect()) {
            let Some((found, look)) = self.find(file, &spot).map_err(|error| spot.blame(error))? else {
                continue;
            };
            let dirt = self.dirt.remove(&file).unwrap_or_default();
            self.feed.send(&CopyStep::Select(spot.clone()))?;
            if look.shape == Shape::Regular {
                let content = reopen(&found, OFlags::RDONLY).map_err(|error| spot.blame(error))?;
                self.feed.send_content(&content, self.copy.files[&file].size, &dirt)?;
            }
            let mut properties = properties_of(&found).map_err(|error| spot.blame(error))?;
            properties.changed = Some(self.original.server.table.change_time(file, look.changed));
            self.feed.send(&CopyStep::Finish(
                properties,
                self.original.server.table.number_of(file),
            ))?;
            // The server's own writes fill the kernel's queue too.
            self.note_outsiders();
        }
        Ok(())
    }

    fn find(&self, file: Inode, spot: &Spot) -> io::Result<Option<(OwnedFd, Look)>> {
        let tree = self.original.tree;
        let found = match spot {
            Spot::Spare(_) => self.nameless[&file].try_clone()?,
            Spot::Named(path) => match tree.open(path) {
                Err(error) if has_vanished(&error) => return Ok(None),
                opened => opened?.0,
            },
        };
        let (present, look) = tree.look(&found, b"")?;
        Ok((present == file && look.shape == self.copy.files[&file].shape).then_some((found, look)))
    }

    fn seal(&mut self) -> io::Result<()> {
        let changed = || io::Error::other("a process outside the nest changes its files");
        let holdings = self.original.server.holdings()?;
        let spots = self.spots(holdings.iter().filter_map(|it| it.0).collect());
        let spots: HashMap<_, _> = spots.into_iter().collect();
        for (file, holding) in holdings {
            if let Some(file) = file {
                self.feed
                    .send(&CopyStep::Select(spots.get(&file).ok_or_else(changed)?.clone()))?;
            }
            self.feed.send(&CopyStep::Inherit(holding))?;
        }
        self.feed.confirm(&CopyStep::Seal)?;
        (!self.note_outsiders() && self.dirt.is_empty())
            .then_some(())
            .ok_or_else(changed)
    }
}
