//! The unpacked images of a node. Each has a directory, which gets its name only when it is whole.

mod layers;

pub use layers::Packed;

use crate::settings::Settings;
use crate::stored::{self, FIRST_VERSION, Image, LAYOUT, ROOT};
use crate::{copy, names, pull};
use dunlin_proto::containers::ContainerId;
use dunlin_proto::problem::Problem;
use rustix::fs::{FlockOperation, flock};
use serde_json::Value;
use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

/// The name of the store in a node's `disk_dir`.
pub const STORE: &str = "images";
const DESCRIPTION: &str = "image.json";
/// Holds an image that is being fetched or removed.
const WORK: &str = "work";
/// Has an empty file for each [layer](crate::layer), whose name is the id of the image, a dash, and that of the container.
const HOLDS: &str = "holds";

/// The store at a path.
#[derive(Debug)]
pub struct Store(PathBuf);

impl Store {
    /// Makes it if it is missing, and removes what an interrupted command has left. Only root may enter, because images
    /// have set-user-ID files.
    pub fn open(path: PathBuf) -> io::Result<Store> {
        DirBuilder::new().recursive(true).mode(0o700).create(&path)?;
        let store = Store(path);
        match store.lock(FlockOperation::NonBlockingLockExclusive) {
            Err(error) if error.kind() != io::ErrorKind::WouldBlock => Err(error),
            _ => Ok(store),
        }
    }

    /// A new path beside the store, on its disk and as private, for the caller to use and remove.
    pub fn scratch_path(&self, purpose: &str) -> PathBuf {
        self.0
            .with_file_name(format!("{purpose}-{:016x}", dunlin_sys::random()))
    }

    /// All images, by their names.
    pub fn list(&self) -> io::Result<Vec<Image>> {
        let mut all = Vec::<Image>::new();
        for entry in fs::read_dir(&self.0)?.filter(|it| !it.as_ref().is_ok_and(|it| it.file_name() == WORK)) {
            match stored::read(&entry?.path().join(DESCRIPTION)) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                image => all.push(image?),
            }
        }
        // Releases 0.2.0 and 0.3.0 have stored each name as it was typed.
        for image in &mut all {
            image.names = image.names.iter().map(|name| names::full(name)).collect();
        }
        all.sort_by(|a, b| a.names.cmp(&b.names));
        Ok(all)
    }

    /// The image whose id begins with these 12 or more digits.
    pub fn with_id(&self, digits: &str) -> io::Result<Option<Image>> {
        let mut all = self.list()?.into_iter();
        Ok(all.find(|image| digits.len() >= 12 && image.id.starts_with(digits)))
    }

    /// The image with this id, or with this name in any spelling.
    pub fn find(&self, reference: &str) -> io::Result<Option<Image>> {
        if let Some(image) = self.with_id(reference)? {
            return Ok(Some(image));
        }
        let name = names::full(reference);
        let mut named = self.list()?.into_iter().filter(|image| image.names.contains(&name));
        match (named.next(), named.next()) {
            // They were pulled under two spellings, when those counted as two names.
            (Some(one), Some(other)) => Err(Problem::new(
                format!("it could mean the image {:.12} or {:.12}", one.id, other.id),
                format!("give one of these ids, or `dunlin images pull {name}`"),
            )
            .into()),
            (image, _) => Ok(image),
        }
    }

    /// The image that a directory or an archive holds, if the store has it.
    pub fn find_local(&self, reference: &str) -> io::Result<Option<Image>> {
        pull::id_of(reference).map_or(Ok(None), |id| self.with_id(&id))
    }

    /// Gives a full name to this image, and takes it from all others.
    pub fn give_name(&self, image: &Image, name: &str) -> io::Result<()> {
        let is_right = |other: &Image| other.names.contains(name) == (other.id == image.id);
        if self.list()?.iter().all(is_right) {
            return Ok(());
        }
        let _lock = self.lock(FlockOperation::LockExclusive)?;
        self.describe(image, name)
    }

    /// Stores the health check and a name of an image, and takes that name from all others. The caller has the lock.
    fn describe(&self, image: &Image, name: &str) -> io::Result<()> {
        for mut other in self.list()? {
            let is_changed = if other.id == image.id {
                let old_check = std::mem::replace(&mut other.health_check, image.health_check.clone());
                other.names.insert(name.into()) || old_check != image.health_check
            } else {
                other.names.remove(name)
            };
            if is_changed {
                stored::write(&self.0.join(&other.id).join(DESCRIPTION), FIRST_VERSION, &other)?;
            }
        }
        Ok(())
    }

    /// Fetches an image. The progress goes to standard error. An error has a hint.
    pub fn pull(&self, reference: &str) -> io::Result<Image> {
        if stored::is_digest(reference) {
            return Err(Problem::new("an id cannot be pulled", "`dunlin images` lists the ids of this node").into());
        }
        let name = names::full(reference);
        let (lock, work) = (self.lock(FlockOperation::LockExclusive)?, self.0.join(WORK));
        let add = || {
            fs::create_dir(&work)?;
            let image = pull::pull(&name, &work, &lock)?;
            self.add(&image, &lock)?;
            self.describe(&image, &name).map(|()| image)
        };
        let added = add().map_err(|error: io::Error| {
            let problem = Problem::of(&error);
            let hint = pull::hint(&problem.what);
            io::Error::other(problem.or_hint(hint))
        });
        remove_all(&work).and(added)
    }

    /// Makes an image of the work directory, unless the store has it.
    fn add(&self, image: &Image, lock: &File) -> io::Result<()> {
        let (work, place) = (self.0.join(WORK), self.0.join(&image.id));
        if place.join(DESCRIPTION).exists() {
            return Ok(());
        }
        // Containers have kept its files.
        if place.exists() {
            remove_all(&place.join(LAYOUT))?;
            fs::rename(work.join(LAYOUT), place.join(LAYOUT))?;
            rustix::fs::syncfs(lock)?;
            return stored::write(&place.join(DESCRIPTION), FIRST_VERSION, image);
        }
        stored::write(&work.join(DESCRIPTION), FIRST_VERSION, image)?;
        rustix::fs::syncfs(lock)?;
        fs::rename(work, place)
    }

    /// Its files stay for as long as containers have them.
    pub fn remove(&self, image: &Image) -> io::Result<()> {
        let (_lock, path) = (self.lock(FlockOperation::LockExclusive)?, self.0.join(&image.id));
        let _unused = locked(&path, FlockOperation::LockExclusive)?;
        fs::remove_file(path.join(DESCRIPTION))?;
        remove_all(&path.join(LAYOUT))?;
        self.remove_unheld()
    }

    /// Keeps the files of an image for the layer of a container, which must exist.
    pub(crate) fn hold(&self, image: &Image, container: ContainerId) -> io::Result<()> {
        let (path, holds) = (self.0.join(&image.id), self.0.join(HOLDS));
        let _used = locked(&path, FlockOperation::LockShared)?;
        fs::metadata(path.join(DESCRIPTION))?;
        fs::create_dir_all(&holds)?;
        File::create(holds.join(format!("{}-{:016x}", image.id, container.0)))?;
        [&holds, &self.0]
            .into_iter()
            .try_for_each(|it| File::open(it)?.sync_all())
    }

    /// Each with the id of its image, and its container.
    fn holds(&self) -> io::Result<Vec<(PathBuf, String, ContainerId)>> {
        let parse = |path: PathBuf| {
            let (image, container) = path.file_name()?.to_str()?.split_once('-')?;
            Some((
                path.clone(),
                image.into(),
                ContainerId(u64::from_str_radix(container, 16).ok()?),
            ))
        };
        match fs::read_dir(self.0.join(HOLDS)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
            all => all?
                .filter_map(|it| it.map(|it| parse(it.path())).transpose())
                .collect(),
        }
    }

    /// Lets go of the images of containers that have no layer any more. During a pull, their files stay until the next call.
    pub fn release(&self, has_layer: impl Fn(ContainerId) -> bool) -> io::Result<()> {
        for (path, ..) in self.holds()?.into_iter().filter(|it| !has_layer(it.2)) {
            fs::remove_file(path)?;
        }
        match self.lock(FlockOperation::NonBlockingLockExclusive) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(()),
            lock => lock.and_then(|_lock| self.remove_unheld()),
        }
    }

    /// Removes the files of removed images that no container has. The caller has the lock.
    fn remove_unheld(&self) -> io::Result<()> {
        let holds = self.holds()?;
        for entry in fs::read_dir(&self.0)?.collect::<io::Result<Vec<_>>>()? {
            let (id, path) = (entry.file_name().to_string_lossy().into_owned(), entry.path());
            if stored::is_digest(&id) && !fs::exists(path.join(DESCRIPTION))? && holds.iter().all(|it| it.1 != id) {
                fs::rename(path, self.0.join(WORK))?;
                remove_all(&self.0.join(WORK))?;
            }
        }
        Ok(())
    }

    /// What an image says beside its process.
    pub fn settings(&self, image: &Image) -> io::Result<Settings> {
        Ok(Settings::of(&self.configuration(image)?, image.health_check.clone()))
    }

    pub(crate) fn configuration(&self, image: &Image) -> io::Result<Value> {
        stored::read_json(&self.blob(&image.id, &image.id)?)
    }

    pub(crate) fn root(&self, image: &Image) -> io::Result<File> {
        File::open(self.0.join(&image.id).join(ROOT))
    }

    /// Copies the files of an image into a directory.
    pub(crate) fn copy(&self, image: &Image, to: &Path) -> io::Result<()> {
        let path = self.0.join(&image.id);
        let _used = locked(&path, FlockOperation::LockShared)?;
        copy::tree(&path.join(ROOT), &to.join(ROOT))
    }

    fn lock(&self, how: FlockOperation) -> io::Result<File> {
        let lock = locked(&self.0, how)?;
        remove_all(&self.0.join(WORK)).map(|()| lock)
    }
}

fn locked(path: &Path, how: FlockOperation) -> io::Result<File> {
    let file = File::open(path)?;
    flock(&file, how)?;
    Ok(file)
}

/// Removes a directory with its content, if it exists.
pub fn remove_all(path: &Path) -> io::Result<()> {
    match fs::remove_dir_all(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}
