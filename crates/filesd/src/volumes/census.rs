//! Keeps the inventory of a volume up to date, at the cost of what has changed.
//!
//! Each directory is watched before it is read. So a name without an event is still as it was last seen. A look that races
//! with a change may see anything, but the event of that change follows, and all below its name is read again.

use super::record::Record;
use super::steps::{Shape, Spot};
use super::tree::{Inventory, Look, MAX_NAMES, Tree, names_in, reopen};
use crate::server::Server;
use crate::server::blocker::OpenBlocker;
use dunlin_files::local::{Inode, is_reserved};
use dunlin_sys::handle::Handle;
use dunlin_sys::write_watch::NameWatch;
use rustix::fs::OFlags;
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;

/// With more changed names than this, all are listed.
const MAX_TOUCHED: usize = 1 << 16;
/// The same for the bytes of new names since the last listing, which checks the limits of a volume.
const MAX_NEW_BYTES: usize = 16 << 20;

pub(super) struct Census {
    pub all: Inventory,
    pub record: Record,
    /// Counts the events of names.
    pub changes: u64,
    /// The names whose files have been written or truncated.
    written: BTreeSet<Spot>,
    /// The files that clients hold and that have no name.
    pub nameless: HashMap<Inode, OwnedFd>,
    spots: BTreeSet<(Inode, Spot)>,
    /// `None` if the file system does not tell of names. Each round then lists all.
    watch: Option<NameWatch>,
    blocker: Option<Arc<OpenBlocker>>,
    /// Where each watched directory was last read.
    directories: HashMap<Handle, Spot>,
    /// The names to look at, each with whether all below it is meant too. `None` for all names.
    touched: Option<BTreeMap<Spot, bool>>,
    new_bytes: usize,
}

/// A part of the inventory at two times. It has all names of each of its files.
pub(super) struct Difference {
    pub before: Inventory,
    pub now: Inventory,
}

impl Census {
    pub fn new(blocker: Option<Arc<OpenBlocker>>) -> io::Result<Census> {
        Ok(Census {
            all: Inventory::default(),
            record: Record::new()?,
            changes: 0,
            written: BTreeSet::new(),
            nameless: HashMap::new(),
            spots: BTreeSet::new(),
            watch: NameWatch::new().ok(),
            blocker,
            directories: HashMap::new(),
            touched: None,
            new_bytes: 0,
        })
    }

    /// Has the record tell ranges, if the daemon could load its programs.
    pub fn note_ranges(&mut self, tree: Tree<'_>, programs: Option<OwnedFd>) {
        if let Some(Err(error)) = programs.map(|loaded| self.record.note_ranges(loaded, tree.top)) {
            tracing::warn!(%error, "the record of writes cannot begin, so each written file is compared");
        }
    }

    pub fn spots_of(&self, file: Inode) -> impl Iterator<Item = &Spot> {
        let from = self.spots.range((file, Spot::TOP)..);
        from.take_while(move |it| it.0 == file).map(|it| &it.1)
    }

    /// The next difference is of all names.
    pub fn distrust(&mut self) {
        self.touched = None;
    }

    /// Empties the kernel's queue. Returns whether it has told of a change.
    pub fn note_events(&mut self) -> bool {
        let (mut has_changed, touched) = (false, &mut self.touched);
        let is_complete = self.watch.as_ref().is_some_and(|watch| {
            watch.drain(|change| {
                let (directory, name) = match (self.directories.get(&change.directory), change.name) {
                    // It is reserved, or so new that its name has an event too.
                    (None, b".") => return,
                    (None, _) => {
                        has_changed = true;
                        return *touched = None;
                    }
                    (Some(directory), name) if *directory == Spot::TOP && is_reserved(name) => return,
                    (Some(directory), name) => (directory, name),
                };
                has_changed = true;
                if change.is_written && self.written.len() <= MAX_TOUCHED {
                    self.written.insert(directory.join(name));
                }
                let Some(touched) = touched.as_mut() else { return };
                touched.entry(directory.clone()).or_default();
                if name != b"." {
                    *touched.entry(directory.join(name)).or_default() |= change.is_of_entry;
                }
            })
        });
        has_changed |= !is_complete && self.watch.is_some();
        self.changes += u64::from(has_changed);
        self.touched.take_if(|it| !is_complete || it.len() > MAX_TOUCHED);
        has_changed
    }

    /// Empties both queues of the kernel.
    pub fn read_events(&mut self) {
        self.record.read_events();
        self.note_events();
    }

    /// The names of the last difference whose files were written.
    pub fn take_written(&mut self) -> BTreeSet<Spot> {
        std::mem::take(&mut self.written)
    }

    /// Takes what may have changed out of the inventory, with the `written` files. [`Census::put`] must follow.
    pub fn take(
        &mut self,
        tree: Tree<'_>,
        server: &Server,
        written: impl Iterator<Item = Inode>,
    ) -> io::Result<Difference> {
        self.note_events();
        let mut part = None;
        if let Some(touched) = self.touched.replace(BTreeMap::new()) {
            let files = written.chain(self.nameless.keys().copied());
            let spots = files
                .flat_map(|file| self.spots_of(file))
                .map(|spot| (spot.clone(), false));
            let due = Vec::from_iter(spots.chain(touched));
            part = self.take_part(tree, due)?;
        }
        let mut difference = part.map_or_else(|| self.take_all(tree), Ok)?;
        self.add_nameless(tree, server, &mut difference.now)?;
        Ok(difference)
    }

    pub fn put(&mut self, now: Inventory) {
        // No event tells of a change through a link outside the volume.
        if let Some(touched) = &mut self.touched {
            for spot in now.linked_outside() {
                touched.entry(spot).or_default();
            }
        }
        self.spots
            .extend(now.names.iter().map(|(spot, file)| (*file, spot.clone())));
        self.all.names.extend(now.names);
        self.all.files.extend(now.files);
    }

    fn enter(&mut self, directory: &OwnedFd, spot: Spot) -> io::Result<()> {
        match self.watch.as_ref().map(|it| it.add(directory)) {
            Some(Ok(handle)) => drop(self.directories.insert(handle, spot)),
            Some(Err(_)) | None => self.watch = None,
        }
        self.guard(directory)?;
        self.record.watch_directory(directory)
    }

    /// Watches a file that can be written without a name in the volume. It must be open for reading.
    pub fn watch_file(&self, file: &OwnedFd) -> io::Result<()> {
        self.guard(file)?;
        self.record.watch_file(file)
    }

    fn guard(&self, file: &OwnedFd) -> io::Result<()> {
        self.blocker.as_ref().map_or(Ok(()), |blocker| blocker.block(file))
    }

    fn take_all(&mut self, tree: Tree<'_>) -> io::Result<Difference> {
        self.spots.clear();
        self.directories.clear();
        self.new_bytes = 0;
        Ok(Difference {
            before: std::mem::take(&mut self.all),
            now: tree.scan_paths(|directory, path| self.enter(directory, Spot::Named(path.into())).map(|()| true))?,
        })
    }

    /// `None` if there are too many new names.
    fn take_part(&mut self, tree: Tree<'_>, mut due: Vec<(Spot, bool)>) -> io::Result<Option<Difference>> {
        let (mut seen, mut files) = (BTreeMap::<Spot, (bool, Option<(Inode, Look)>)>::new(), HashSet::new());
        while let Some((spot, is_deep)) = due.pop() {
            if seen.get(&spot).is_some_and(|(was_deep, _)| *was_deep || !is_deep) {
                continue;
            }
            let found = tree.find(&spot).map_err(|error| spot.blame(error))?;
            let old = self
                .all
                .names
                .get(&spot)
                .map(|file| (*file, &self.all.files[file].shape));
            let new = found.as_ref().map(|(_, file, look)| (*file, &look.shape));
            let is_deep = is_deep || old != new;
            for (file, _) in old.into_iter().chain(new).filter(|it| files.insert(it.0)) {
                due.extend(self.spots_of(file).map(|it| (it.clone(), false)));
            }
            if let (Spot::Named(path), Some((_, shape)), true) = (&spot, new, old != new) {
                self.new_bytes += size_of::<Look>() + path.len() + shape.target().len();
            }
            if self.new_bytes > MAX_NEW_BYTES || self.all.names.len() > MAX_NAMES {
                return Ok(None);
            }
            if is_deep {
                due.extend(self.all.below(&spot).map(|it| (it.clone(), true)));
                if let Some((directory, ..)) = found.as_ref().filter(|it| it.2.shape == Shape::Directory) {
                    self.enter(&reopen(directory, OFlags::DIRECTORY)?, spot.clone())?;
                    due.extend(names_in(directory)?.iter().map(|name| (spot.join(name), true)));
                }
            }
            seen.insert(spot, (is_deep, found.map(|(_, file, look)| (file, look))));
        }
        // An inode that was used again meanwhile cannot be listed as two types of file.
        let mut shapes = HashMap::new();
        let mut looks = seen.values().filter_map(|it| it.1.as_ref());
        if looks.any(|(file, look)| *shapes.entry(*file).or_insert(&look.shape) != &look.shape) {
            return Ok(None);
        }
        let (mut before, mut now) = (Inventory::default(), Inventory::default());
        // A directory comes before what is in it.
        for (spot, (_, found)) in seen {
            if let Some((spot, file)) = self.all.names.remove_entry(&spot) {
                self.spots.remove(&(file, spot.clone()));
                before.names.insert(spot, file);
            }
            let has_place = spot
                .split()
                .is_none_or(|it| now.has_directory(&it.0) || self.all.has_directory(&it.0));
            if let Some((file, look)) = found.filter(|_| has_place) {
                now.add(spot, file, look);
            }
        }
        before.files = files
            .iter()
            .filter_map(|file| self.all.files.remove_entry(file))
            .collect();
        Ok(Some(Difference { before, now }))
    }

    fn add_nameless(&mut self, tree: Tree<'_>, server: &Server, now: &mut Inventory) -> io::Result<()> {
        self.nameless.clear();
        let mut add = |file: Inode, held: &OwnedFd| {
            if !self.all.files.contains_key(&file) && !now.files.contains_key(&file) {
                now.add(Spot::Spare(file), file, tree.look(held, b"")?.1);
                self.nameless.insert(file, reopen(held, OFlags::PATH)?);
            }
            io::Result::Ok(())
        };
        let (nodes, openings) = server.table.all_files();
        nodes.iter().try_for_each(|it| add(it.key.inode(), &it.file))?;
        openings.iter().try_for_each(|it| add(it.inode()?, &it.file))
    }
}
