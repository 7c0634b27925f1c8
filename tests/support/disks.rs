//! Gives each node of a lab a second disk. It has no overlay, has a size of its own, and can be missing at a boot.

use super::commands::must;
use dunlin_lab::{Lab, disk};
use std::collections::BTreeMap;
use std::fs::File;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};

/// Where each nest has its disk.
pub const DISK: &str = "/disk";

/// The disks of n1, n2 and n3.
pub struct Disks<'a> {
    lab: &'a Lab,
    all: BTreeMap<&'static str, Disk>,
}

/// An ext4 in a file of the lab. Its loop device ends with its last mount.
struct Disk {
    image: PathBuf,
    device: PathBuf,
    /// It is in no directory, so the nests of other labs get no copy of it.
    mount: OwnedFd,
}

/// A path that other processes can use too.
fn path_of(fd: &impl AsRawFd) -> String {
    format!("/proc/{}/fd/{}", std::process::id(), fd.as_raw_fd())
}

impl Disk {
    fn of(image: PathBuf) -> Disk {
        let (device, mount) = disk::mount(&image).expect("the disk is mounted");
        Disk { image, device, mount }
    }
}

impl<'a> Disks<'a> {
    /// Mounts empty disks of so many MiB, in which each user may make directories.
    pub fn new(lab: &'a Lab, sizes: [u64; 3]) -> Disks<'a> {
        let each = ["n1", "n2", "n3"].into_iter().zip(sizes).map(|(node, size)| {
            let image = lab.layout().disk_dir().join(format!("{node}-second.img"));
            disk::format(&image, size << 20).expect("a new disk");
            let disk = Disk::of(image);
            let script = format!(
                "mkdir -p {DISK}; mount {} {DISK}; chmod 1777 {DISK}",
                disk.device.display()
            );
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
        let image = std::fs::read(&self.all[node].image).expect("the image is read");
        image.chunks(4096).any(|block| block.starts_with(start))
    }

    /// Switches a node off. Its disk keeps only what the kernel has written to it.
    pub fn cut_power(&mut self, node: &str) {
        must(self.lab, &["lab", "off", node]);
        let disk = self.all.get_mut(node).expect("a node");
        let top = File::open(path_of(&disk.mount)).expect("the top of the disk");
        dunlin_sys::disk::shut_down(top.as_fd()).expect("the disk stops");
        disk::renew(&disk.image).expect("a copy of the disk");
        *disk = Disk::of(disk.image.clone());
    }

    /// Switches a node on. Its nest begins with the disk.
    pub fn restore_power(&self, node: &str) {
        let link = self.lab.layout().node_dir(node).join("disk");
        std::os::unix::fs::symlink(&self.all[node].device, link).expect("a link to the disk");
        must(self.lab, &["lab", "on", node]);
    }
}
