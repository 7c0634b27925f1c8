//! Copies a volume in rounds while it is used. Each round sends what has changed during the one before.

use super::census::{Census, Difference};
use super::content::Feed;
use super::dirt::Dirt;
use super::disk::Disk;
use super::lead::Lead;
use super::renaming;
use super::staging::Staging;
use super::steps::{CopyStep, FileProperties, Receipt, Shape, Spot};
use super::tree::{Inventory, Look, MAX_NAMES, properties_of, reopen};
use crate::server::Server;
use dunlin_files::local::Inode;
use rustix::fs::OFlags;
use std::collections::{HashMap, HashSet};
use std::io;
use std::os::fd::OwnedFd;
use std::sync::atomic::Ordering;

/// What a changed name or file counts for, beside its content.
pub(super) const PER_FILE: u64 = 4 << 10;

/// The kernel's queues have a limit, so they are emptied after so many files.
pub(super) const READ_EVERY: usize = 64;

pub(super) struct Rounds<'a> {
    pub disk: &'a Disk,
    pub server: &'a Server,
    pub feed: Feed<'a>,
    /// What the copy has after the present round, but for `dirt`.
    pub census: Census,
    pub staging: Staging,
    dirt: HashMap<Inode, Dirt>,
    /// The dirt that is newer than the census of the present round.
    later: HashMap<Inode, Dirt>,
    /// The files whose copies are believed without a look, until those are cached as the originals are.
    uncached: HashSet<Inode>,
    /// Whether the record has missed something, so that all files are to be compared.
    pub is_in_doubt: bool,
}

/// One round.
pub(super) struct Plan {
    /// The steps for its names.
    steps: Vec<CopyStep>,
    /// About how many bytes it has, without the files that each round compares.
    pub work: u64,
}

/// The regular files of the survey that a copy of the same file system has under their present names and numbers.
fn twins(copy: &[(Spot, Inode, Shape)], surveyed: &Inventory, now: &Inventory) -> HashSet<Inode> {
    let mut found = HashSet::new();
    let mut strangers = HashSet::new();
    for (spot, theirs, shape) in copy {
        let Some(ours) = now.names.get(spot) else { continue };
        let was_regular = surveyed
            .files
            .get(ours)
            .is_some_and(|look| look.shape == Shape::Regular);
        match ours.1 == theirs.1 && *shape == Shape::Regular && was_regular {
            true => found.insert(*ours),
            // The file may be paired with this one, which has another of its names.
            false => strangers.insert(*ours),
        };
    }
    &found - &strangers
}

impl<'a> Rounds<'a> {
    pub fn new(disk: &'a Disk, server: &'a Server, feed: Feed<'a>, census: Census) -> Rounds<'a> {
        Rounds {
            disk,
            server,
            feed,
            census,
            staging: Staging::default(),
            dirt: HashMap::new(),
            later: HashMap::new(),
            uncached: HashSet::new(),
            is_in_doubt: false,
        }
    }

    /// Lists the files, and pairs them with those of the receiver's old copy.
    pub fn begin(&mut self, epoch: u64, lead: &Lead) -> io::Result<Plan> {
        self.census.distrust();
        let Difference { before: surveyed, now } =
            self.census.take(self.disk.tree(), self.server, std::iter::empty())?;
        self.census.note_ranges(self.disk.tree(), lead.take_record());
        self.feed.receipt()?;
        let listed = self.list_copy(&CopyStep::Begin(epoch, now.taken()))?;
        if lead.is_vouched.load(Ordering::SeqCst) {
            self.uncached = twins(&listed, &surveyed, &now);
        }

        let mut before = renaming::pair(listed, &now);
        for (file, look) in &mut before.files {
            let dirt = self.dirt.entry(*file).or_default();
            match self.uncached.contains(file) {
                // The next round has what the record has noted since the survey.
                true => *look = surveyed.files[file].clone(),
                false => dirt.is_unknown = true,
            }
        }
        Ok(self.plan_for(Difference { before, now }))
    }

    fn list_copy(&mut self, question: &CopyStep) -> io::Result<Vec<(Spot, Inode, Shape)>> {
        let mut names = Vec::new();
        self.feed.send(question)?;
        loop {
            match self.feed.receipt()? {
                Receipt::Has(some) if names.len() <= MAX_NAMES => names.extend(some),
                Receipt::Done => return Ok(names),
                _ => return Err(io::ErrorKind::InvalidData.into()),
            }
        }
    }

    fn distrust(&mut self, files: impl Iterator<Item = Inode>) {
        files.for_each(|file| self.dirt.entry(file).or_default().is_unknown = true);
    }

    /// Empties the kernel's queues. Returns whether they have told of a change.
    pub fn note_changes(&mut self) -> io::Result<bool> {
        let has_new_names = self.census.note_events();
        let Census { record, all, .. } = &mut self.census;
        let written = record.take(&|file| all.files.contains_key(&file))?;
        let has_changed = has_new_names || written.is_incomplete || !written.dirt.is_empty();
        self.is_in_doubt |= written.is_incomplete;
        for (file, dirt) in written.dirt {
            self.later.entry(file).or_default().merge(dirt);
        }
        Ok(has_changed)
    }

    pub fn plan(&mut self) -> io::Result<Plan> {
        self.note_changes()?;
        for (file, dirt) in std::mem::take(&mut self.later) {
            self.dirt.entry(file).or_default().merge(dirt);
        }
        if std::mem::take(&mut self.is_in_doubt) {
            self.distrust(Vec::from_iter(self.census.all.files.keys().copied()).into_iter());
        }
        self.distrust(Vec::from_iter(self.census.record.unseen()).into_iter());
        self.plan_for_dirt()
    }

    /// A round of only the ranges that Linux AIO may have been writing while they were read.
    pub fn plan_unsettled(&mut self) -> io::Result<Option<Plan>> {
        let has_any = self.census.record.unsettled().next().is_some();
        has_any.then(|| self.plan_for_dirt()).transpose()
    }

    fn plan_for_dirt(&mut self) -> io::Result<Plan> {
        for file in self.census.record.unsettled() {
            self.dirt.entry(file).or_default();
        }
        let written = self.dirt.keys().copied();
        let difference = self.census.take(self.disk.tree(), self.server, written)?;
        Ok(self.plan_for(difference))
    }

    fn plan_for(&mut self, Difference { before: copy, now }: Difference) -> Plan {
        self.note_differences(&copy, &now);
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

        let bytes_of = |file: &Inode, dirt: &Dirt| match &now.files[file] {
            look if look.shape == Shape::Regular => look.taken.min(dirt.bytes(look.size)),
            _ => 0,
        };
        let all: u64 = self
            .dirt
            .iter()
            .map(|(file, dirt)| bytes_of(file, dirt) + PER_FILE)
            .sum();
        let unseen = self
            .census
            .record
            .unseen()
            .filter_map(|file| self.dirt.get_key_value(&file));
        let compared: u64 = unseen.map(|(file, dirt)| bytes_of(file, dirt)).sum();
        let work = all - compared + steps.len() as u64 * PER_FILE;
        self.feed.expect(work + compared);
        Plan { steps, work }
    }

    fn note_differences(&mut self, copy: &Inventory, now: &Inventory) {
        let written = self.census.take_written();
        for (spot, file) in &now.names {
            let before = copy.files.get(file);
            let look = &now.files[file];
            let is_written = written.contains(spot);
            if before == Some(look) && copy.names.get(spot) == Some(file) && !is_written {
                continue;
            }
            let dirt = self.dirt.entry(*file).or_default();
            let Some(before) = before.filter(|_| !dirt.is_unknown) else {
                continue;
            };
            // An append may have found the file shorter than its note says.
            if look.size > before.size {
                dirt.cut(before.size);
            }
            // Without notes, a truncation has no other event.
            let has_changed = is_written || (before.size, before.modified) != (look.size, look.modified);
            dirt.is_unknown |= has_changed && !self.census.record.is_followed(*file);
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
    }

    /// Has notes tell of the new files of a round, before they are read. What was written until now has left none, and neither
    /// has an older mapping.
    pub fn follow_new_files(&mut self) -> io::Result<()> {
        let Census { record, all, .. } = &self.census;
        let is_new = |file: &Inode| all.files[file].shape == Shape::Regular && !record.is_followed(*file);
        let mut has_any = false;
        for (count, file) in Vec::from_iter(self.dirt.keys().copied().filter(is_new))
            .into_iter()
            .enumerate()
        {
            let spot = self.census.spots_of(file).next().cloned();
            if let Some((found, _)) = spot.map(|spot| self.find(file, &spot)).transpose()?.flatten() {
                has_any = true;
                let dirt = self.dirt.entry(file).or_default();
                dirt.is_unknown |= self.census.record.follow(file, &found) && dirt.tail != Some(0);
            }
            if count % READ_EVERY == 0 {
                self.feed.advance(0)?;
                self.census.read_events();
            }
        }
        let Census { record, all, .. } = &mut self.census;
        has_any
            .then(|| record.find_mapped(&|file| all.files.contains_key(&file)))
            .transpose()
            .map(drop)
    }

    /// Sends a round, and does not wait for the receiver. A file that has lost its name since the census keeps its dirt.
    pub fn send(&mut self, plan: &Plan) -> io::Result<()> {
        for step in &plan.steps {
            self.feed.advance(PER_FILE)?;
            self.feed.send(step)?;
        }
        let spot_of = |file: &Inode| Some((self.census.spots_of(*file).next()?.clone(), *file));
        let mut files = Vec::from_iter(self.dirt.keys().filter_map(spot_of));
        files.sort_unstable();
        for (count, (spot, file)) in files.into_iter().enumerate() {
            self.feed.advance(PER_FILE)?;
            if let Some((found, look)) = self.find(file, &spot).map_err(|error| spot.blame(error))? {
                self.send_file(file, &spot, &found, &look)?;
            }
            if (count + 1) % READ_EVERY == 0 {
                self.census.read_events();
            }
        }
        // Each pass over a map costs its capacity.
        self.dirt.shrink_to_fit();
        Ok(())
    }

    /// Whether the last round has sent all that it was to.
    pub fn is_complete(&self) -> bool {
        self.dirt.is_empty()
    }

    fn send_file(&mut self, file: Inode, spot: &Spot, found: &OwnedFd, look: &Look) -> io::Result<()> {
        let mut dirt = self.dirt.remove(&file).unwrap_or_default();
        self.feed.send(&CopyStep::Select(spot.clone()))?;
        if look.shape == Shape::Regular {
            let content = reopen(found, OFlags::RDONLY).map_err(|error| spot.blame(error))?;
            if look.links != 1 {
                self.census.watch_file(&content)?;
            }
            let record = &mut self.census.record;
            record
                .take_requested(file, &content)
                .into_iter()
                .for_each(|more| dirt.merge(more));
            self.feed
                .send_content(&content, self.census.all.files[&file].size, &dirt)?;
            if self.uncached.remove(&file) {
                self.feed.send_cached(&content, look.size)?;
            }
        }
        let properties = self.properties_of(file, spot, found, look)?;
        self.feed
            .send(&CopyStep::Finish(properties, self.server.table.number_of(file)))
    }

    fn properties_of(&self, file: Inode, spot: &Spot, found: &OwnedFd, look: &Look) -> io::Result<FileProperties> {
        let changed = match *spot == Spot::TOP {
            true => self.disk.without_own_change(look.changed),
            false => look.changed,
        };
        Ok(FileProperties {
            changed: Some(self.server.table.change_time(file, changed)),
            ..properties_of(found).map_err(|error| spot.blame(error))?
        })
    }

    fn find(&self, file: Inode, spot: &Spot) -> io::Result<Option<(OwnedFd, Look)>> {
        let tree = self.disk.tree();
        let found = match self.census.nameless.get(&file) {
            Some(held) => Some((held.try_clone()?, file, tree.look(held, b"")?.1)),
            None => tree.find(spot)?,
        };
        let same =
            found.filter(|(_, present, look)| *present == file && look.shape == self.census.all.files[&file].shape);
        Ok(same.map(|(found, _, look)| (found, look)))
    }

    /// Compares both copies whole. It trusts neither the census nor the record. Returns the first difference.
    pub fn verify(&mut self) -> io::Result<Option<String>> {
        let tree = self.disk.tree();
        let original = tree.scan(|_| Ok(true))?;
        let mut listed = self.list_copy(&CopyStep::List)?;
        // The destination has made those for the sockets of the arriving processes.
        listed.retain(|(spot, ..)| original.names.contains_key(spot) || !spot.is_hidden());
        if let Some(step) = renaming::steps(&renaming::pair(listed, &original), &original).first() {
            return Ok(Some(format!("the names of the copy lack the step {step:?}")));
        }
        for (spot, file) in &original.names {
            let Some((found, _, look)) = tree.find(spot)? else {
                return Ok(Some(format!("{spot} has just been removed")));
            };
            self.feed.send(&CopyStep::Select(spot.clone()))?;
            let properties = self.properties_of(*file, spot, &found, &look)?;
            let content = (look.shape == Shape::Regular)
                .then(|| reopen(&found, OFlags::RDONLY))
                .transpose()?;
            if let Some(what) = self
                .feed
                .find_difference(&properties, content.as_ref().map(|opened| (opened, look.size)))?
            {
                return Ok(Some(format!("{spot} differs in {what}")));
            }
        }
        Ok(None)
    }
}
