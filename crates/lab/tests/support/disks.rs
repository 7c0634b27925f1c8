//! Gives the nodes of a lab disks that outlive them. A power cut loses what was not synced.

use super::commands::must;
use super::outside::PYTHON;
use dunlin_lab::Lab;
use rustix::fs::{MemfdFlags, memfd_create};
use rustix::mount::{FsMountFlags, FsOpenFlags, MountAttrFlags, fsconfig_create, fsconfig_set_string, fsmount, fsopen};
use std::collections::BTreeMap;
use std::fs::File;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::process::Command;

/// Where each nest has its disk.
pub const DISK: &str = "/disk";

/// The disks of n1, n2 and n3.
pub struct Disks<'a> {
    lab: &'a Lab,
    all: BTreeMap<&'static str, Disk>,
}

/// An ext4 in memory. Its loop device ends with its last mount.
struct Disk {
    image: File,
    device: String,
    /// It is in no directory, so the nests of other labs get no copy of it.
    mount: OwnedFd,
}

/// A path that other processes can use too.
fn path_of(fd: &impl AsRawFd) -> String {
    format!("/proc/{}/fd/{}", std::process::id(), fd.as_raw_fd())
}

#[track_caller]
fn output_of(argv: &[&str]) -> String {
    let output = Command::new(argv[0]).args(&argv[1..]).output().expect(argv[0]);
    assert!(output.status.success(), "{argv:?}: {output:?}");
    String::from_utf8_lossy(&output.stdout).trim().into()
}

fn new_image() -> File {
    memfd_create("disk", MemfdFlags::CLOEXEC).expect("a memfd").into()
}

impl Disk {
    fn of(image: File) -> Disk {
        let device = output_of(&["losetup", "--find", "--show", &path_of(&image)]);
        let mount = fsopen("ext4", FsOpenFlags::FSOPEN_CLOEXEC).and_then(|new| {
            fsconfig_set_string(&new, "source", &device)?;
            fsconfig_create(&new)?;
            fsmount(&new, FsMountFlags::FSMOUNT_CLOEXEC, MountAttrFlags::empty())
        });
        output_of(&["losetup", "--detach", &device]);
        let mount = mount.expect("the disk is mounted");
        Disk { image, device, mount }
    }
}

impl<'a> Disks<'a> {
    /// Mounts empty disks of so many MiB, in which each user may make directories.
    pub fn new(lab: &'a Lab, sizes: [u64; 3]) -> Disks<'a> {
        let each = ["n1", "n2", "n3"].into_iter().zip(sizes).map(|(node, size)| {
            let image = new_image();
            image.set_len(size << 20).expect("room for a disk");
            output_of(&["mke2fs", "-q", "-t", "ext4", "-b", "4096", &path_of(&image)]);
            let disk = Disk::of(image);
            let script = format!("mkdir -p {DISK}; mount {} {DISK}; chmod 1777 {DISK}", disk.device);
            assert_eq!(lab.node(node).run(&["sh", "-ec", &script]).wait().stderr, "");
            (node, disk)
        });
        let all = each.collect();
        Disks { lab, all }
    }

    /// Where the test finds what a node has at a path below [`DISK`]. No volume covers a directory there.
    pub fn path(&self, node: &str, path: &str) -> PathBuf {
        let below = Path::new(path).strip_prefix(DISK).expect("a path on the disk");
        Path::new(&path_of(&self.all[node].mount)).join(below)
    }

    /// Whether the device of a node has a block that begins with these bytes.
    pub fn has_block(&self, node: &str, start: &[u8]) -> bool {
        let image = std::fs::read(path_of(&self.all[node].image)).expect("the image is read");
        image.chunks(4096).any(|block| block.starts_with(start))
    }

    /// Switches a node off. Its disk keeps only what the kernel has written to it.
    pub fn cut_power(&mut self, node: &str) {
        /// EXT4_IOC_SHUTDOWN with EXT4_GOING_FLAGS_NOLOGFLUSH.
        const SHUT_DOWN: &str =
            "import fcntl, os, sys; fcntl.ioctl(os.open(sys.argv[1], 0), 0x8004587D, b'\\2\\0\\0\\0')";
        must(self.lab, &["lab", "off", node]);
        let (disk, image) = (self.all.get_mut(node).expect("a node"), new_image());
        output_of(&[PYTHON, "-c", SHUT_DOWN, &path_of(&disk.mount)]);
        // The kernel ends the mounts of the dead nest later, and would share their superblock until then.
        output_of(&["cp", "--sparse=always", &path_of(&disk.image), &path_of(&image)]);
        *disk = Disk::of(image);
    }

    /// Switches a node on. Its nest begins with the disk.
    pub fn restore_power(&self, node: &str) {
        let link = self.lab.layout().node_dir(node).join("disk");
        std::os::unix::fs::symlink(&self.all[node].device, link).expect("a link to the disk");
        must(self.lab, &["lab", "on", node]);
    }
}
