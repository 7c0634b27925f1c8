//! The `/etc/hosts` and `/etc/resolv.conf` of a container. No link of its image leads out of its root.

use super::Bundle;
use crate::inside;
use dunlin_proto::networks::with_private_hosts;
use rustix::fs::{self, AtFlags, Mode, OFlags};
use std::fs::{File, Permissions};
use std::io::{self, Read, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

/// A larger file is not read.
const MAX_BYTES: u64 = 16 << 20;

/// Gives a container the nest's names of hosts and name servers.
pub(super) fn copy(nest: &File, root: &File) -> io::Result<()> {
    // Most images have this already. Any other failure shows in the next step.
    let _ = fs::mkdirat(root, "etc", Mode::from_raw_mode(0o755));
    let etc = inside::open(root, "etc", OFlags::DIRECTORY)?;
    for name in ["hosts", "resolv.conf"] {
        if let Ok(original) = inside::open(nest, format!("etc/{name}"), OFlags::RDONLY) {
            write(&etc, name, &io::read_to_string(original)?)?;
        }
    }
    Ok(())
}

fn write(etc: &File, name: &str, text: &str) -> io::Result<File> {
    let _ = fs::unlinkat(etc, name, AtFlags::empty());
    let how = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
    let mut file = File::from(fs::openat(etc, name, how, Mode::empty())?);
    file.write_all(text.as_bytes())?;
    file.set_permissions(Permissions::from_mode(0o644)).map(|()| file)
}

/// The container may have put a device or a pipe there.
fn read_plain(etc: &File, name: &str) -> io::Result<String> {
    let found = inside::open(etc, name, OFlags::PATH | OFlags::NOFOLLOW)?;
    if !found.metadata().is_ok_and(|it| it.is_file() && it.len() < MAX_BYTES) {
        return Err(io::Error::other(format!("its /etc/{name} is no plain file")));
    }
    io::read_to_string(File::open(inside::path_of(&found))?.take(MAX_BYTES))
}

impl Bundle {
    /// The name of its private network: that of its run, or else its id.
    pub fn host_name(&self) -> String {
        self.name.clone().unwrap_or_else(|| format!("{:016x}", self.id.0))
    }

    /// Gives it the nest's present name servers, unless the user has mounted a file of his own.
    pub fn renew_name_servers(&self, nest: &Path) -> io::Result<()> {
        const NEXT: &str = ".resolv.conf.dunlin";
        let Ok(original) = inside::open(&File::open(nest)?, "etc/resolv.conf", OFlags::RDONLY) else {
            return Ok(());
        };
        if self.covers("/etc/resolv.conf") {
            return Ok(());
        }
        let etc = inside::open(&self.root(nest)?, "etc", OFlags::DIRECTORY)?;
        let new = io::read_to_string(original)?;
        if read_plain(&etc, "resolv.conf").is_ok_and(|old| old == new) {
            return Ok(());
        }
        write(&etc, NEXT, &new)?.sync_data()?;
        Ok(fs::renameat(&etc, NEXT, &etc, "resolv.conf")?)
    }

    /// Gives its `/etc/hosts` these lines for the private networks, and keeps the others. A reader sees the old file or the new.
    pub fn set_private_hosts(&self, nest: &Path, lines: &str) -> io::Result<()> {
        const NEXT: &str = ".hosts.dunlin";
        // The rename would take the user's own mount off.
        if self.covers("/etc/hosts") {
            return Ok(());
        }
        let etc = inside::open(&self.root(nest)?, "etc", OFlags::DIRECTORY)?;
        let old = read_plain(&etc, "hosts")?;
        // The name of a service must not lead to a host of the same name that the machine knows.
        let new = match self.options.links.is_empty() && self.options.hosts.is_empty() {
            true => with_private_hosts(&old, lines),
            false => format!("{lines}{}", with_private_hosts(&old, "")),
        };
        if new != old {
            write(&etc, NEXT, &new)?.sync_data()?;
            fs::renameat(&etc, NEXT, &etc, "hosts")?;
        }
        Ok(())
    }
}
