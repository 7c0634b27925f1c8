//! The flags of `chattr +i` and `+a`. They forbid even root to rename, change or remove a file. So an old copy loses them, and a
//! new one gets them when it is in place.

use super::{Inventory, Tree, protection_of, reopen};
use crate::volumes::steps::Spot;
use rustix::fs::{FileType, IFlags, OFlags, ioctl_getflags, ioctl_setflags};
use std::collections::BTreeMap;
use std::io;

/// The flags of a copy's files, by inode number.
pub type Protections = BTreeMap<u64, u32>;

const BOTH: IFlags = IFlags::IMMUTABLE.union(IFlags::APPEND);

/// Gives a file these two flags, and keeps its others.
pub fn set(tree: Tree<'_>, spot: &Spot, wanted: u32) -> io::Result<()> {
    let Spot::Named(path) = spot else { return Ok(()) };
    let change = || {
        let (file, stat) = tree.open(path)?;
        let kind = FileType::from_raw_mode(stat.stx_mode.into());
        if protection_of(&stat) != wanted && (kind.is_file() || kind.is_dir()) {
            let file = reopen(&file, OFlags::RDONLY)?;
            let others = ioctl_getflags(&file)? - BOTH;
            ioctl_setflags(&file, others | (IFlags::from_bits_retain(wanted) & BOTH))?;
        }
        io::Result::Ok(())
    };
    change().map_err(|error| spot.blame(error))
}

/// Calls `change` while a file lacks these flags.
pub fn without(tree: Tree<'_>, spot: &Spot, change: impl Fn() -> io::Result<()>) -> io::Result<()> {
    let flags = match (change(), spot) {
        (Err(error), Spot::Named(path)) if error.kind() == io::ErrorKind::PermissionDenied => {
            protection_of(&tree.open(path)?.1)
        }
        (changed, _) => return changed,
    };
    set(tree, spot, 0)?;
    change().and(set(tree, spot, flags))
}

pub fn lift_all(tree: Tree<'_>, all: &Inventory) -> io::Result<()> {
    let mut protected = all.names.iter().filter(|(_, file)| all.files[*file].is_protected);
    protected.try_for_each(|(spot, _)| set(tree, spot, 0))
}

pub fn apply(tree: Tree<'_>, wanted: &Protections) -> io::Result<()> {
    if wanted.is_empty() {
        return Ok(());
    }
    for (spot, file) in tree.scan(|_| Ok(true))?.names {
        wanted.get(&file.1).map_or(Ok(()), |flags| set(tree, &spot, *flags))?;
    }
    Ok(rustix::fs::syncfs(tree.top)?)
}
