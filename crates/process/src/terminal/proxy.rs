//! Makes the proxy of a relayed terminal. It has a devpts of its own, so it takes no name that a moving terminal needs.

use dunlin_proto::stream::TtyState;
use dunlin_sys::namespace::detached_mount;
use rustix::fs::{Gid, Mode, OFlags, Uid, fchmod, fchown, makedev, openat};
use serde::{Deserialize, Serialize};
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

/// The link of such a slave in /proc.
pub(crate) const PROXY_PATH: &[u8] = b"/0";

/// Its device number.
pub fn proxy_device() -> u64 {
    makedev(super::numbers::SLAVES, 0)
}

/// What the proxy of a terminal is made like.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SlaveTemplate {
    /// The user, the group and the permissions.
    owner: (u32, u32, u32),
    settings: TtyState,
}

impl SlaveTemplate {
    pub(crate) fn of(slave: BorrowedFd<'_>, owner: (u32, u32, u32)) -> io::Result<SlaveTemplate> {
        super::state(slave).map(|settings| SlaveTemplate { owner, settings })
    }

    /// Returns the slave and the master.
    pub(crate) fn proxy(&self) -> io::Result<(OwnedFd, OwnedFd)> {
        let root = detached_mount("devpts")?;
        let master = openat(
            &root,
            "ptmx",
            OFlags::RDWR | OFlags::NOCTTY | OFlags::NONBLOCK | OFlags::CLOEXEC,
            Mode::empty(),
        )?;
        rustix::pty::unlockpt(&master)?;
        super::set_state(&master, &self.settings)?;
        let (slave, (user, group, mode)) = (super::slave(master.as_fd())?, self.owner);
        fchown(&slave, Some(Uid::from_raw(user)), Some(Gid::from_raw(group)))?;
        fchmod(&slave, Mode::from_raw_mode(mode))?;
        Ok((slave, master))
    }
}
