//! The daemon's part in keeping the mount points of sandboxes.

use super::{Mounted, identify, look_up};
use crate::DELETED;
use crate::control::{Expectation, Order};
use crate::link::Link;
use crate::wire::EntryName;
use rustix::fs::{RenameFlags, renameat_with};
use std::ffi::OsStr;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

impl Mounted {
    /// Orders [`Order::KeepName`] for each name of a path that is in the view. Returns the last file (O_PATH).
    pub fn keep_names(&self, link: &Link, path: &Path) -> io::Result<OwnedFd> {
        let mut last = self.root.try_clone()?;
        for name in crate::names_of(path.as_os_str().as_bytes()) {
            let next = look_up(&last, Path::new(OsStr::from_bytes(name)))?;
            let (device, node, _) = identify(&next)?;
            if !self.has(device) {
                break;
            }
            link.tell(
                &Order::KeepName(
                    self.set,
                    EntryName {
                        parent: identify(&last)?.1,
                        name: name.to_vec(),
                    },
                    node,
                ),
                None,
            )?;
            last = next;
        }
        Ok(last)
    }

    /// See [`Wish::Follow`](crate::control::Wish::Follow). The directories above the new name are kept too.
    pub fn follow(&self, link: &Link, from: &EntryName, node: u64) -> io::Result<()> {
        let now = self.locate(link, node)?;
        let path = Path::new(OsStr::from_bytes(&now));
        let Some((above, name)) = path.parent().zip(path.file_name()).filter(|_| !now.ends_with(DELETED)) else {
            return Ok(());
        };
        let new = self.keep_names(link, above)?;
        let to = EntryName {
            parent: identify(&new)?.1,
            name: name.as_bytes().to_vec(),
        };
        if to == *from {
            return Ok(());
        }
        if !self.has(identify(&new)?.0) {
            return Err(io::ErrorKind::CrossesDevices.into());
        }
        let old = self
            .found(from.parent, &self.locate(link, from.parent)?)
            .ok_or(io::ErrorKind::NotFound)?;
        self.expecting(link, Expectation::Rename([from.clone(), to], node), || {
            let rename = |how| renameat_with(&old, &from.name[..], &new, name, how);
            // The new name may still have the mounts of another node, which then follows in turn.
            Ok(rename(RenameFlags::EXCHANGE).or_else(|_| rename(RenameFlags::NOREPLACE))?)
        })
    }
}
