//! Makes the directory of a container an overlay on its image. See docs/design/containers.md.
//!
//! The directory itself is the upper layer, and the nest has the overlay mounted on it. So outside the nest it shows only what
//! the container has changed. A description beside it names the image. Each step can be repeated after a power cut.

mod origins;

use crate::bundle::directory;
use crate::store::{Store, remove_all};
use crate::stored::{self, FIRST_VERSION, Image, ROOT};
use dunlin_proto::containers::{CONTAINERS, ContainerId};
use dunlin_proto::problem::Problem;
use dunlin_sys::namespace::{attach_mount, in_copy_of_mounts, in_mounts};
use dunlin_sys::procfs::ProcDir;
use rustix::fs::{AtFlags, CWD, StatxAttributes, StatxFlags, statx};
use rustix::io::Errno;
use rustix::mount::{self, FsMountFlags, FsOpenFlags, MountAttrFlags, OpenTreeFlags, UnmountFlags};
use serde::{Deserialize, Serialize};
use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};

/// Beside the containers. It has a directory for each layer, with its description and the work directory of overlayfs.
const LAYERS: &str = ".layers";
const DESCRIPTION: &str = "layer.json";

#[derive(Debug, Serialize, Deserialize)]
struct Description {
    image: String,
    /// Where the image's files are put when the overlay is first mounted, if not at the top.
    aside: Option<PathBuf>,
}

/// The layer that a container has on this node, or may get.
#[derive(Debug)]
pub struct Layer {
    id: ContainerId,
    init: ProcDir,
}

/// The containers that have a directory or a layer. `nest` is a path to the nest's root directory.
pub fn containers(nest: &Path) -> io::Result<Vec<ContainerId>> {
    let (top, mut all) = (nest.join(&CONTAINERS[1..]), Vec::new());
    for entry in [top.join(LAYERS), top].iter().flat_map(fs::read_dir).flatten() {
        all.extend(ContainerId::at(&format!(
            "{CONTAINERS}/{}",
            entry?.file_name().to_string_lossy()
        )));
    }
    Ok(all)
}

impl Layer {
    /// `init` is the PID of the nest's init on this machine.
    pub fn new(init: i32, id: ContainerId) -> Layer {
        let init = ProcDir::process(init);
        Layer { id, init }
    }

    fn top(&self) -> PathBuf {
        directory(&self.init.path("root"), self.id)
    }

    /// A path in the nest.
    fn own(&self) -> String {
        format!("{CONTAINERS}/{LAYERS}/{:016x}", self.id.0)
    }

    fn path(&self, name: &str) -> PathBuf {
        self.init.path("root").join(&self.own()[1..]).join(name)
    }

    /// Whether the container's directory has only its changes.
    pub fn exists(&self) -> bool {
        self.path(DESCRIPTION).exists()
    }

    /// Makes the directory of the container, with the files of the image at the top, or in the directory `aside` there. They are
    /// copied if that file system cannot hold a layer. The caller [removes](Layer::remove) it after an error.
    pub fn make(&self, (store, image): (&Store, &Image), aside: Option<&Path>) -> io::Result<()> {
        let make = |path: &Path| DirBuilder::new().recursive(true).mode(0o700).create(path);
        let stack = || {
            [self.top(), self.path("work"), self.path("image")]
                .iter()
                .try_for_each(|it| make(it))?;
            let (image, aside) = (image.id.clone(), aside.map(Path::to_owned));
            stored::write(&self.path(DESCRIPTION), FIRST_VERSION, &Description { image, aside })?;
            // No file of the layer may outlast a power cut without this.
            self.path("")
                .ancestors()
                .take(3)
                .try_for_each(|it| File::open(it)?.sync_all())
        };
        stack()?;
        store.hold(image, self.id)?;
        if self.mount(store).is_ok() {
            return Ok(());
        }
        self.remove()?;
        let place = self.top().join(aside.unwrap_or(Path::new("")));
        make(&place).and_then(|()| store.copy(image, &place))
    }

    fn is_mounted(&self) -> bool {
        let stat = statx(CWD, self.top(), AtFlags::STATX_DONT_SYNC, StatxFlags::empty());
        stat.is_ok_and(|it| it.stx_attributes.contains(StatxAttributes::MOUNT_ROOT))
    }

    /// Mounts the overlay in the nest, unless it is there. No volume may cover the directory.
    pub fn mount(&self, store: &Store) -> io::Result<()> {
        let Description { image, aside } = stored::read(&self.path(DESCRIPTION))?;
        let (lower, top) = (store.directory(&image)?, self.top());
        if !self.is_mounted() {
            let stacked = match self.stack_on(&lower) {
                // The lower directory has the image's id for its name, so a copy of it has the same files.
                Err(error) if Errno::from_io_error(&error) == Some(Errno::STALE) => {
                    origins::forget(&top, &self.path("work/index")).and_then(|()| self.stack_on(&lower))
                }
                stacked => stacked,
            };
            stacked.map_err(|error| Problem::of(&error).about("its files cannot be laid over its image"))?;
        }
        let beside = Vec::from_iter(fs::read_dir(&lower)?.flatten().map(|it| it.file_name()));
        for name in beside.iter().filter(|it| *it != ROOT && top.join(it).exists()) {
            // A volume takes a file with another device number for a mount.
            if fs::metadata(top.join(name))?.dev() != fs::metadata(&top)?.dev() {
                return Err(io::Error::other(
                    "its image is on a file system that does not suit an overlay",
                ));
            }
            fs::remove_file(top.join(name)).or_else(|_| remove_all(&top.join(name)))?;
        }
        if let Some(aside) = aside.map(|it| top.join(it)) {
            DirBuilder::new().recursive(true).mode(0o700).create(&aside)?;
            if top.join(ROOT).exists() {
                fs::rename(top.join(ROOT), aside.join(ROOT))?;
            }
            rustix::fs::syncfs(File::open(&top)?)?;
            stored::write(
                &self.path(DESCRIPTION),
                FIRST_VERSION,
                &Description { image, aside: None },
            )?;
            File::open(self.path(""))?.sync_all()?;
        }
        Ok(())
    }

    fn stack_on(&self, lower: &Path) -> io::Result<()> {
        let (nest, own, upper) = (File::open(self.init.path("ns/mnt"))?, self.own(), self.id.directory());
        let image = mount::open_tree(
            CWD,
            lower,
            OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC,
        )?;
        // All layers must be in the caller's namespace.
        let (_, overlay) = in_copy_of_mounts(nest.as_fd(), || {
            attach_mount(&image, File::open(format!("{own}/image"))?)?;
            let context = mount::fsopen("overlay", FsOpenFlags::FSOPEN_CLOEXEC)?;
            for (key, value) in [
                ("source", "dunlin-layer"),
                ("lowerdir", &format!("{own}/image")),
                ("upperdir", &upper),
                ("workdir", &format!("{own}/work")),
                // With these, hard links stay whole, directories can be renamed, and all files have one device number.
                ("index", "on"),
                ("redirect_dir", "on"),
                ("xino", "on"),
                ("metacopy", "off"),
            ] {
                mount::fsconfig_set_string(&context, key, value)?;
            }
            mount::fsconfig_create(&context)?;
            Ok(mount::fsmount(
                &context,
                FsMountFlags::FSMOUNT_CLOEXEC,
                MountAttrFlags::MOUNT_ATTR_NODEV,
            )?)
        })?;
        // The kernel only warns if it does without those options.
        if !self.path("work/index").exists() {
            return Err(io::Error::other(
                "the file system lacks file handles or extended attributes",
            ));
        }
        in_mounts(nest.as_fd(), || attach_mount(&overlay, File::open(&upper)?))
    }

    /// Removes the directory of the container, with or without a layer. It must be no volume.
    pub fn remove(&self) -> io::Result<()> {
        if self.exists() && self.is_mounted() {
            let nest = File::open(self.init.path("ns/mnt"))?;
            in_mounts(nest.as_fd(), || {
                Ok(mount::unmount(self.id.directory(), UnmountFlags::DETACH)?)
            })?;
        }
        remove_all(&self.top()).and_then(|()| remove_all(&self.path("")))
    }
}
