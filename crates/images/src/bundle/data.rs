//! The directories of a container with a life of their own: the `VOLUME`s of its image, and those of `--tmpfs`.

use super::{Bundle, directory};
use crate::settings::Settings;
use crate::store::remove_all;
use crate::{copy, inside};
use dunlin_proto::control::{RootUse, RunOptions, Tmpfs};
use dunlin_proto::problem::Problem;
use rustix::fs::OFlags;
use std::fs::{self, DirBuilder, File, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt, chown};
use std::path::Path;

/// Has a directory for each `--tmpfs`, by its place in the list.
pub(super) const TMPFS: &str = "tmpfs";
/// Where a container with a read-only root can still write, as with podman.
const WRITABLE: [&str; 3] = ["/run", "/tmp", "/var/tmp"];

/// Fails if a container that keeps nothing would lose the data of a `VOLUME`. `points` are those of `--volume`.
pub fn check_root(settings: &Settings, options: &RunOptions, points: &[String]) -> Result<(), Problem> {
    let mounts = || points.iter().chain(options.tmpfs.iter().map(|it| &it.point));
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

    fn covers(&self, path: &str) -> bool {
        let (volumes, tmpfs) = (
            self.volumes.iter().map(|it| &it.0),
            self.tmpfs.iter().map(|it| &it.point),
        );
        volumes.chain(tmpfs).any(|point| Path::new(path).starts_with(point))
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

    /// The directories that each start makes anew: those of `--tmpfs`, and then those of a read-only root.
    pub(super) fn scratch(&self) -> Vec<Tmpfs> {
        let writable = WRITABLE.iter().filter(|it| self.has_read_only_root && !self.covers(it));
        let added = writable.map(|point| Tmpfs {
            point: point.to_string(),
            mode: 0o1777,
            owner: (0, 0),
            allows_programs: true,
        });
        self.tmpfs.iter().cloned().chain(added).collect()
    }

    /// Makes those directories. Those of `--tmpfs` are empty, and the others have what the image has there. No process of the
    /// container may run.
    pub fn clear_tmpfs(&self, nest: &Path) -> io::Result<()> {
        for (index, tmpfs) in self.scratch().iter().enumerate() {
            let path = directory(nest, self.id).join(TMPFS).join(index.to_string());
            remove_all(&path)?;
            DirBuilder::new().recursive(true).mode(0o700).create(&path)?;
            chown(&path, Some(tmpfs.owner.0), Some(tmpfs.owner.1))?;
            fs::set_permissions(&path, Permissions::from_mode(tmpfs.mode))?;
            if index >= self.tmpfs.len()
                && let Ok(original) = inside::open(&self.root(nest)?, &tmpfs.point, OFlags::DIRECTORY)
            {
                copy::content(&original, &File::open(&path)?)?;
            }
        }
        Ok(())
    }
}
