//! The files of the restore points in `disk_dir/checkpoints`.
//!
//! `ID.point` has the root of one, under the key of this node. It gets its name when all its packs are on the disk. A pack is
//! `ID.pack`, never changes, and goes when no point needs it.

use super::{Point, Series};
use crate::checkpoints::{Checkpoints, Unfinished, decode_root};
use dunlin_archive::{Packs, Reader, Writer};
use dunlin_peers::failure::log;
use dunlin_proto::form;
use dunlin_proto::ids::MoveId;
use dunlin_sys::fuse;
use dunlin_sys::mutex::lock;
use rustix::fs::{Advice, fadvise};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

const POINT: &str = "point";
const PACK: &str = "pack";

pub(super) struct Shelf {
    checkpoints: Arc<Checkpoints>,
    points: Mutex<BTreeMap<MoveId, Arc<Point>>>,
    /// Held while files get or lose their names.
    changing: Mutex<()>,
    /// The packs of which one is damaged.
    suspects: Mutex<BTreeSet<MoveId>>,
}

impl Shelf {
    pub(super) fn new(checkpoints: Arc<Checkpoints>) -> Shelf {
        Shelf {
            checkpoints,
            points: Mutex::default(),
            changing: Mutex::default(),
            suspects: Mutex::default(),
        }
    }

    /// Reads the roots, and removes the packs that a crash has left.
    pub(super) fn read(&self) -> io::Result<()> {
        for path in self.files(POINT)? {
            match self.read_root(&path) {
                Ok(point) => drop(lock(&self.points).insert(point.id, Arc::new(point))),
                Err(error) => self.checkpoints.note_unreadable(path, error),
            }
        }
        log("removing the packs that no checkpoint needs", self.remove(|_| false));
        Ok(())
    }

    fn read_root(&self, path: &Path) -> io::Result<Point> {
        let point: Point = decode_root(&Reader::open(File::open(path)?, &self.checkpoints.key()?)?.1)?;
        match path == self.path(point.id, POINT) {
            true => Ok(point),
            false => Err(io::Error::other("it has the name of another checkpoint")),
        }
    }

    fn files(&self, extension: &str) -> io::Result<Vec<PathBuf>> {
        let entries = match fs::read_dir(&self.checkpoints.directory) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            entries => entries?,
        };
        let mut all = entries.map(|entry| Ok(entry?.path())).collect::<io::Result<Vec<_>>>()?;
        all.retain(|path| path.extension() == Some(extension.as_ref()));
        Ok(all)
    }

    fn path(&self, id: MoveId, extension: &str) -> PathBuf {
        self.checkpoints.directory.join(format!("{id}.{extension}"))
    }

    pub(super) fn pack_path(&self, id: MoveId) -> PathBuf {
        self.path(id, PACK)
    }

    pub(super) fn all(&self) -> Vec<Arc<Point>> {
        lock(&self.points).values().cloned().collect()
    }

    pub(super) fn get(&self, id: MoveId) -> Option<Arc<Point>> {
        lock(&self.points).get(&id).cloned()
    }

    pub(super) fn newest(&self, series: Series) -> Option<Arc<Point>> {
        let all = self.all().into_iter().filter(|point| point.series == series);
        all.max_by_key(|point| point.rank)
    }

    /// Notes that a point is damaged. No new one builds on its packs, and a copy from another node replaces them.
    pub(super) fn distrust(&self, point: &Point) {
        lock(&self.suspects).extend(point.packs.iter().map(|pack| pack.id));
    }

    /// Whether this node has a pack, and nothing is known against that.
    pub(super) fn has_pack(&self, id: MoveId) -> bool {
        !lock(&self.suspects).contains(&id) && self.pack_path(id).exists()
    }

    pub(super) fn open(&self, point: &Point) -> io::Result<Packs> {
        let open = |pack: &super::Pack| {
            let path = self.pack_path(pack.id);
            let opened = File::open(&path).and_then(|file| pack.open(file));
            opened.map_err(|error| io::Error::new(error.kind(), format!("{}: {error}", path.display())))
        };
        point.packs.iter().map(open).collect::<io::Result<_>>().map(Packs)
    }

    /// The cache would hide what the disk has spoilt.
    pub(super) fn drop_cache(&self, point: &Point) {
        for file in point
            .packs
            .iter()
            .filter_map(|it| File::open(self.pack_path(it.id)).ok())
        {
            let _ = fadvise(file, 0, None, Advice::DontNeed);
        }
    }

    /// Gives new packs, which are synced, their names, and then enters their point.
    pub(super) fn commit(&self, point: Point, packs: Vec<(MoveId, Unfinished)>) -> io::Result<Arc<Point>> {
        let (root, file, key) = self.checkpoints.create()?;
        Writer::new(file, &key)?.finish(&form::encode(&point)?)?;
        let _alone = lock(&self.changing);
        for (id, Unfinished(path)) in &packs {
            fuse::step();
            fs::rename(path, self.pack_path(*id))?;
            lock(&self.suspects).remove(id);
        }
        if !point.packs.iter().all(|pack| self.pack_path(pack.id).exists()) {
            return Err(io::Error::other(
                "the checkpoint on which it builds was deleted meanwhile",
            ));
        }
        self.checkpoints.sync_directory()?;
        fs::rename(&root.0, self.path(point.id, POINT))?;
        let point = Arc::new(point);
        lock(&self.points).insert(point.id, point.clone());
        self.checkpoints.sync_directory().map(|()| point)
    }

    /// Deletes these points, and all packs that no other needs.
    pub(super) fn remove(&self, goes: impl Fn(&Point) -> bool) -> io::Result<()> {
        let _alone = lock(&self.changing);
        for point in self.all().iter().filter(|point| goes(point)) {
            match fs::remove_file(self.path(point.id, POINT)) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
                Ok(()) | Err(_) => drop(lock(&self.points).remove(&point.id)),
            }
            self.checkpoints.sync_directory()?;
        }
        let points = self.all();
        // A root that cannot be read may need any pack.
        if self.files(POINT)?.len() > points.len() {
            return Ok(());
        }
        let needed = points.iter().flat_map(|point| &point.packs);
        let needed = BTreeSet::from_iter(needed.map(|pack| self.pack_path(pack.id)));
        let packs = self.files(PACK)?;
        packs
            .iter()
            .filter(|path| !needed.contains(*path))
            .try_for_each(fs::remove_file)
    }
}
