//! The disk of a node with its own files: an ext4 in a sparse file, which loses what was not synced.
//!
//! It has the node's `disk_dir`, its `log_dir`, and the upper layers of its root. Only those three directories are mounted
//! on the machine. A nest with its own files would lay an overlay over the whole file system, and so keep it.

use crate::error::LabError;
use crate::layout::Layout;
use crate::links;
use dunlin_sys::namespace;
use rustix::fs::{CWD, major, minor};
use rustix::mount::{self, FsMountFlags, FsOpenFlags, MountAttrFlags, OpenTreeFlags};
use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::process::Command;

/// The size of a disk without `--disk`.
pub const DEFAULT_BYTES: u64 = 16 << 30;
/// The least size.
pub const LEAST_BYTES: u64 = 16 << 20;
/// The link in a node's state directory by which its nest finds the layers.
pub(crate) const LAYERS: &str = "layers";

/// Makes an empty ext4 in a file.
pub fn format(image: &Path, bytes: u64) -> Result<(), LabError> {
    let mut options = File::options();
    let file = options.write(true).create(true).truncate(true).mode(0o600).open(image);
    file.and_then(|file| file.set_len(bytes))
        .map_err(LabError::io("make", image))?;
    // Holes read as zeros, and nobody repairs or resizes this file system. So few blocks are written.
    let lazy = "lazy_itable_init,lazy_journal_init,nodiscard,num_backup_sb=0";
    let features = "sparse_super2,^resize_inode";
    let words = ["-q", "-t", "ext4", "-b", "4096", "-m", "0", "-O", features, "-E", lazy];
    run(Command::new("mke2fs").args(words).arg(image))
}

/// Mounts an image in no directory. Returns its loop device, which ends with the last mount, and the mount.
pub fn mount(image: &Path) -> Result<(PathBuf, OwnedFd), LabError> {
    let file = File::options().read(true).write(true).open(image);
    let (device, _open) = file
        .and_then(|file| dunlin_sys::disk::attach_loop(file.as_fd()))
        .map_err(LabError::io("get a loop device for", image))?;
    let mounted = mount::fsopen("ext4", FsOpenFlags::FSOPEN_CLOEXEC).and_then(|new| {
        mount::fsconfig_set_string(&new, "source", &device)?;
        // The machine keeps its power, so a block is safe in its page cache.
        mount::fsconfig_set_flag(&new, "nobarrier")?;
        mount::fsconfig_set_flag(&new, "noinit_itable")?;
        mount::fsconfig_create(&new)?;
        mount::fsmount(&new, FsMountFlags::FSMOUNT_CLOEXEC, MountAttrFlags::empty())
    });
    Ok((device, mounted.map_err(|e| LabError::io("mount", image)(e.into()))?))
}

/// Replaces an image by a copy. The kernel ends the old mounts later, and can write to the original until then.
pub fn renew(image: &Path) -> Result<(), LabError> {
    let copy = image.with_extension("new");
    run(Command::new("cp").arg("--sparse=always").arg(image).arg(&copy))?;
    fs::rename(&copy, image).map_err(LabError::io("replace", image))
}

fn run(command: &mut Command) -> Result<(), LabError> {
    let why = match command.output() {
        Ok(output) if output.status.success() => return Ok(()),
        Ok(output) => String::from_utf8_lossy(&output.stderr).trim().to_owned(),
        Err(error) => error.to_string(),
    };
    let command = command.get_program().display().to_string();
    Err(LabError::Tool { command, why })
}

/// The disk of one node.
pub(crate) struct Disk<'a> {
    layout: &'a Layout,
    node: &'a str,
}

impl<'a> Disk<'a> {
    /// `None` if the node has no disk.
    pub fn of(layout: &'a Layout, node: &'a str) -> Option<Disk<'a>> {
        layout.image(node).exists().then_some(Disk { layout, node })
    }

    /// Gives a node a disk. After an error it has none.
    pub fn make(layout: &'a Layout, node: &'a str, bytes: u64) -> Result<(), LabError> {
        let (disk, image) = (Disk { layout, node }, layout.image(node));
        fs::create_dir_all(layout.disk_dir()).map_err(LabError::io("make directory", layout.disk_dir()))?;
        let link = layout.node_dir(node).join(LAYERS);
        let made = format(&image, bytes).and_then(|()| disk.attach()).and_then(|()| {
            std::os::unix::fs::symlink(layout.layers_dir(node), &link).map_err(LabError::io("make", &link))
        });
        if made.is_err() {
            disk.detach()?;
            let _ = fs::remove_file(image);
        }
        made
    }

    /// Has the disk take no more writes.
    pub fn cut_power(&self) -> Result<(), LabError> {
        let Some(dir) = self.mounted() else { return Ok(()) };
        dunlin_sys::disk::shut_down(dir.as_fd()).map_err(LabError::io("shut down", self.layout.image(self.node)))
    }

    /// Mounts the disk anew, with what it had taken.
    pub fn recover(&self) -> Result<(), LabError> {
        self.detach()?;
        renew(&self.layout.image(self.node))?;
        self.attach()
    }

    /// Opens a directory of the disk. Without its mount, that would be one of the machine's own file system.
    pub fn mounted(&self) -> Option<File> {
        let dir = File::open(self.layout.layers_dir(self.node)).ok()?;
        let device = dir.metadata().ok()?.dev();
        let told = format!("/sys/dev/block/{}:{}/loop/backing_file", major(device), minor(device));
        let image = self.layout.image(self.node).canonicalize().ok()?;
        (Path::new(fs::read_to_string(told).ok()?.trim_end()) == image).then_some(dir)
    }

    /// The directories of the disk, and their mount points. The last one is mounted only if all are.
    fn parts(&self) -> [(&'static str, PathBuf); 3] {
        [
            ("dunlin", self.layout.lasting_dir(self.node)),
            ("logs", self.layout.log_dir(self.node)),
            ("layers", self.layout.layers_dir(self.node)),
        ]
    }

    fn attach(&self) -> Result<(), LabError> {
        let (image, top) = (self.layout.image(self.node), self.layout.disk_dir());
        let (_, whole) = mount(&image)?;
        let directory = |path: &Path| fs::DirBuilder::new().recursive(true).mode(0o700).create(path);
        // Before Linux 6.15, only a mount of the caller's namespace can be cloned.
        let clone_parts = || {
            namespace::attach_mount(&whole, File::open(&top)?)?;
            let how = OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC;
            let clones = self.parts().into_iter().map(|(name, point)| {
                directory(&top.join(name))?;
                Ok((mount::open_tree(CWD, top.join(name), how)?, point))
            });
            clones.collect::<io::Result<Vec<_>>>()
        };
        let attached = File::open("/proc/self/ns/mnt").and_then(|machine| {
            for (clone, point) in namespace::in_copy_of_mounts(machine.as_fd(), clone_parts)?.1 {
                directory(&point)?;
                namespace::attach_mount(clone, File::open(&point)?)?;
            }
            Ok(())
        });
        attached.map_err(LabError::io("mount", image))
    }

    fn detach(&self) -> Result<(), LabError> {
        for (_, point) in self.parts().into_iter().rev() {
            links::unmount(&point)?;
            // This ends the copies of the mount in other namespaces.
            let _ = fs::remove_dir(point);
        }
        Ok(())
    }
}
