//! The directories in which a container keeps data: the `VOLUME`s of its image, and named volumes.

use super::{Bundle, first_process};
use crate::settings::Settings;
use crate::store::{Store, remove_all};
use crate::stored::Image;
use crate::{copy, inside, users};
use dunlin_proto::control::{RootUse, RunOptions};
use dunlin_proto::problem::Problem;
use rustix::fs::OFlags;
use std::fs::{self, DirBuilder, File, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt, fchown};
use std::path::Path;

/// Makes the directory of a named volume at `place`, unless that has files. As with podman, it begins as a copy of what the
/// image has at `point`. If the image has no such directory, it belongs to the container's user.
pub fn make_named_volume(
    (store, image): (&Store, &Image),
    options: &RunOptions,
    point: &str,
    place: &Path,
) -> io::Result<()> {
    if File::open(place).is_ok_and(|directory| !inside::is_empty(&directory).unwrap_or(false)) {
        return Ok(());
    }
    let root = store.root(image)?;
    let user = match &options.user {
        Some(name) => users::resolve(&root, name)?,
        None => first_process((store, image), &root, options)?.0.user,
    };
    // A half-made copy must never count as the volume's data.
    let draft = place.with_file_name(format!(".new-{:016x}", dunlin_sys::random()));
    DirBuilder::new().recursive(true).mode(0o700).create(&draft)?;
    let fill = || {
        let directory = File::open(&draft)?;
        match inside::open(&root, point, OFlags::DIRECTORY) {
            Ok(original) => copy::content(&original, &directory)?,
            Err(_) => {
                fchown(&directory, Some(user.uid), Some(user.gid))?;
                directory.set_permissions(Permissions::from_mode(0o755))?;
            }
        }
        rustix::fs::syncfs(&directory)?;
        fs::rename(&draft, place)
    };
    let filled = fill();
    remove_all(&draft).and(filled)
}

/// Fails if a container that keeps nothing would lose the data of a `VOLUME`. `points` are those of `--volume`.
pub fn check_root(settings: &Settings, options: &RunOptions, points: &[String]) -> Result<(), Problem> {
    let in_memory = options.tmpfs.iter().map(|tmpfs| &tmpfs.point);
    let copied = options.kept.copies.iter().flat_map(|copies| &copies.points);
    let mounts = || {
        let of_files = options.binds.keys().chain(copied.clone());
        points.iter().chain(of_files).chain(in_memory.clone())
    };
    let is_bare = |path: &&String| !mounts().any(|point| Path::new(path).starts_with(point));
    match settings.volumes.iter().find(is_bare) {
        Some(path) if options.root != RootUse::Kept => Err(Problem::new(
            format!("the image has data in the VOLUME {path}, and this container would keep none"),
            format!("add `--volume DIR:{path}` to keep that data, or `--tmpfs {path}` to drop it"),
        )),
        _ => Ok(()),
    }
}

impl Bundle {
    /// The `VOLUME`s that are among the container's own files, because nothing is mounted over them.
    pub fn own_volumes(&self) -> Vec<String> {
        let declared = self.settings.iter().flat_map(|it| &it.volumes);
        declared.filter(|path| !self.covers(path)).cloned().collect()
    }

    /// Whether a mount of an option is at or above a path.
    pub(super) fn covers(&self, path: &str) -> bool {
        let volumes = self.volumes.iter().map(|(point, _)| point);
        let in_memory = self.tmpfs.iter().map(|tmpfs| &tmpfs.point);
        let copied = self.options.copies.iter().flat_map(|copies| &copies.points);
        let mut points = volumes.chain(in_memory).chain(self.binds.keys()).chain(copied);
        points.any(|point| Path::new(path).starts_with(point))
    }

    /// Makes the `VOLUME`s that the image lacks, for the container's user.
    pub(super) fn make_own_volumes(&self, root: &File) {
        for path in self.own_volumes() {
            // The image has a file or a loose link there, which its program knows of.
            let _ = inside::make_directory(root, Path::new(&path), self.owner());
        }
    }

    /// The own volumes that have files.
    pub fn data(&self, nest: &Path) -> io::Result<Vec<String>> {
        if self.settings.is_none() {
            return Err(io::Error::other(
                "release 0.2.0 has made it, and this node lacks its image",
            ));
        }
        let (root, mut all) = (self.root(nest)?, Vec::new());
        for path in self.own_volumes() {
            all.extend(inside::has_files(&root, &path)?.then_some(path));
        }
        Ok(all)
    }

    /// Copies the data of a container that has ended to the same paths of this one, which has not started. Returns the paths
    /// that are left out, because this one has a mount there.
    pub fn take_data(&self, nest: &Path, old: &Bundle) -> io::Result<Vec<String>> {
        let all = old.data(nest)?;
        let (left, taken): (Vec<_>, Vec<_>) = all.iter().cloned().partition(|path| self.covers(path));
        let is_inner = |path: &String| taken.iter().any(|it| it != path && Path::new(path).starts_with(it));
        let (from, to) = (old.root(nest)?, self.root(nest)?);
        for path in taken.iter().filter(|path| *path != "/" && !is_inner(path)) {
            let place = inside::make_directory(&to, Path::new(path), self.owner())?;
            for entry in fs::read_dir(inside::path_of(&place))? {
                let entry = entry?;
                match entry.file_type()?.is_dir() {
                    true => fs::remove_dir_all(entry.path())?,
                    false => fs::remove_file(entry.path())?,
                }
            }
            copy::content(&inside::open(&from, path, OFlags::DIRECTORY)?, &place)?;
        }
        Ok(left
            .into_iter()
            .chain(taken.into_iter().filter(|it| it == "/"))
            .collect())
    }
}
