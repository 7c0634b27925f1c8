//! The *tags* by which a view keeps equal inode numbers of several mounts apart. The file service adds them, and a shim
//! takes them off.

/// The bits of a tag.
pub const BITS: u64 = 0xffff << 48;
/// The highest inode number of the root of a file system, which is that of Btrfs.
pub const LAST_ROOT: u64 = 256;
/// The bits that tell the tag of a subvolume, and their value. The other 14 are the minor number of its device.
pub(super) const SUBVOLUME: (u64, u64) = (3 << 62, 2 << 62);

/// Each file of a Btrfs subvolume that is no mount point has this tag. `None` if the device number does not fit.
pub fn of_subvolume(device: u64) -> Option<u64> {
    let minor = u64::from(libc::minor(device));
    (libc::major(device) == 0 && minor < 1 << 14).then_some(SUBVOLUME.1 | minor << 48)
}

/// The device of the subvolume whose tag an inode number has.
pub fn subvolume_in(inode: u64) -> Option<u64> {
    (inode & SUBVOLUME.0 == SUBVOLUME.1).then(|| libc::makedev(0, (inode << 2 >> 50) as u32))
}

/// It is added to an inode number of this device for as long as that is taken. No multiple below 65,536 is 0.
pub fn of_device(device: u64) -> u64 {
    3 << 61 | (device % 4093 * 2 + 1) << 48
}

/// The root of a file system always has this tag, which is a hash of the name of its mount point.
pub fn of_top(name: &[u8]) -> u64 {
    let hash = name
        .iter()
        .fold(0u64, |hash, byte| (hash * 263 + u64::from(*byte)) % 16381);
    1 << 62 | hash << 48
}
