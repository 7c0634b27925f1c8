//! Changes the rights with which a thread opens files: file-system user and group, supplementary groups, capabilities.
//! See credentials(7) and setfsuid(2).
//!
//! The raw system calls change one thread only; the wrappers of the C library would change all threads. If a thread
//! cannot get its own rights back, the process aborts.

use crate::{Errno, check};
use serde::{Deserialize, Serialize};
use std::io;

const VERSION_3: u32 = 0x2008_0522;

/// The rights that the kernel checks when a file is opened.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rights {
    /// The file-system user ID.
    pub user: u32,
    /// The file-system group ID.
    pub group: u32,
    /// The supplementary group IDs.
    pub groups: Vec<u32>,
    /// The effective capabilities, as a bit mask.
    pub capabilities: u64,
}

/// The capability sets: effective, permitted, inheritable.
type Sets = [u64; 3];

impl Rights {
    /// Runs `act` with these rights instead of the calling thread's. The thread must be root.
    pub fn lend<T>(&self, act: impl FnOnce() -> T) -> Result<T, Errno> {
        let mut own = OwnRights::read()?;
        if (self.user, self.group) == (own.user, own.group) && own.capabilities[0] & !self.capabilities == 0 {
            return Ok(act());
        }
        own.groups.take_if(|groups| *groups == self.groups);
        if own.groups.is_some() {
            set_groups(&self.groups)?;
        }
        // From here on the thread gets its own rights back whatever happens, even after a panic in `act`.
        let own = RestoreOnDrop(own);
        set_file_ids(self.user, self.group)?;
        let [_, permitted, inheritable] = own.0.capabilities;
        // This comes last: the calls above need capabilities, and changing the user changes the capabilities.
        set_capabilities([self.capabilities & permitted, permitted, inheritable])?;
        Ok(act())
    }

    /// Makes these the effective IDs and capabilities of the calling thread, which must be root and end afterwards.
    /// System V IPC checks those. The real and saved IDs stay, so the user cannot signal or trace the thread.
    pub fn assume(&self) -> Result<(), Errno> {
        const UNCHANGED: u32 = u32::MAX;
        let [_, permitted, inheritable] = capabilities()?;
        set_groups(&self.groups)?;
        for (call, id) in [(libc::SYS_setresgid, self.group), (libc::SYS_setresuid, self.user)] {
            if id == UNCHANGED {
                return Err(Errno(libc::EINVAL));
            }
            // SAFETY: numbers only; as a raw call it changes the calling thread alone.
            check(unsafe { libc::syscall(call, UNCHANGED, id, UNCHANGED) })?;
        }
        set_capabilities([self.capabilities & permitted, permitted, inheritable])
    }

    /// Runs `act` on a thread of its own, which has [assumed](Rights::assume) these rights.
    pub fn run<T: Send>(&self, act: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
        crate::threads::scoped("as user", || self.assume().map(|()| act())?)
    }

    /// Whether this group is among the group IDs.
    pub fn has_group(&self, group: u32) -> bool {
        self.group == group || self.groups.contains(&group)
    }
}

/// The calling thread's own rights.
struct OwnRights {
    user: u32,
    group: u32,
    /// `None` if they need not be restored.
    groups: Option<Vec<u32>>,
    capabilities: Sets,
}

impl OwnRights {
    fn read() -> Result<OwnRights, Errno> {
        // SAFETY: with a size of 0 the kernel writes nothing and returns the number of groups.
        let count = check(unsafe { libc::syscall(libc::SYS_getgroups, 0, 0) })?;
        let mut groups = vec![0u32; count as usize];
        if count > 0 {
            // SAFETY: the kernel writes at most as many groups as the buffer holds.
            check(unsafe { libc::syscall(libc::SYS_getgroups, groups.len(), groups.as_mut_ptr()) })?;
        }
        Ok(OwnRights {
            user: file_id(libc::SYS_setfsuid, u32::MAX),
            group: file_id(libc::SYS_setfsgid, u32::MAX),
            groups: Some(groups),
            capabilities: capabilities()?,
        })
    }

    fn restore(&self) -> Result<(), Errno> {
        // Only IDs other than the real ones need a capability.
        if set_file_ids(self.user, self.group).is_err() {
            set_capabilities(self.capabilities)?;
            set_file_ids(self.user, self.group)?;
        }
        set_capabilities(self.capabilities)?;
        self.groups.as_deref().map_or(Ok(()), set_groups)
    }
}

struct RestoreOnDrop(OwnRights);

impl Drop for RestoreOnDrop {
    fn drop(&mut self) {
        if self.0.restore().is_err() {
            // With foreign rights, everything that the thread does next could be wrong.
            std::process::abort();
        }
    }
}

/// Sets the file-system user or group and returns the old one. An invalid ID changes nothing.
fn file_id(call: i64, id: u32) -> u32 {
    // SAFETY: numbers only; as a raw call it changes the calling thread alone.
    unsafe { libc::syscall(call, id) as u32 }
}

fn set_file_ids(user: u32, group: u32) -> Result<(), Errno> {
    for (call, id) in [(libc::SYS_setfsgid, group), (libc::SYS_setfsuid, user)] {
        file_id(call, id);
        // Neither call reports a failure, so read the ID back.
        if file_id(call, u32::MAX) != id {
            return Err(Errno(libc::EPERM));
        }
    }
    Ok(())
}

fn set_groups(groups: &[u32]) -> Result<(), Errno> {
    // SAFETY: the kernel reads as many numbers as it is told; as a raw call it changes the calling thread alone.
    check(unsafe { libc::syscall(libc::SYS_setgroups, groups.len(), groups.as_ptr()) }).map(|_| ())
}

fn capabilities() -> Result<Sets, Errno> {
    let header = [VERSION_3, 0];
    let mut data = [0u32; 6];
    // SAFETY: version 3 has two structures of three words each, which outlive the call.
    check(unsafe { libc::syscall(libc::SYS_capget, header.as_ptr(), data.as_mut_ptr()) })?;
    Ok([0, 1, 2].map(|set| u64::from(data[set]) | u64::from(data[set + 3]) << 32))
}

fn set_capabilities(sets: Sets) -> Result<(), Errno> {
    let header = [VERSION_3, 0];
    let [low, high] = [0, 32].map(|shift| sets.map(|set| (set >> shift) as u32));
    let data = [low, high];
    // SAFETY: version 3 has two structures of three words each, which outlive the call; thread 0 is the caller.
    check(unsafe { libc::syscall(libc::SYS_capset, header.as_ptr(), data.as_ptr()) }).map(|_| ())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs::File;

    fn nobody() -> Rights {
        Rights {
            user: 65534,
            group: 65534,
            groups: vec![65534],
            capabilities: 0,
        }
    }

    #[test]
    fn lent_rights_do_not_open_a_file_of_root() {
        let path = std::env::temp_dir().join(format!("dunlin-rights-{}", std::process::id()));
        std::fs::write(&path, "secret").unwrap();
        std::fs::set_permissions(&path, std::os::unix::fs::PermissionsExt::from_mode(0o600)).unwrap();
        let read = || File::open(&path).map(|_| ());
        assert!(read().is_ok(), "this test needs root");
        let refused = nobody().lend(read).unwrap();
        assert_eq!(refused.unwrap_err().kind(), std::io::ErrorKind::PermissionDenied);
        assert!(read().is_ok());
        std::fs::remove_file(&path).unwrap();
    }

    #[test]
    fn a_thread_has_its_own_rights_again_after_a_panic() {
        let before = (capabilities().unwrap(), file_id(libc::SYS_setfsuid, u32::MAX));
        let lent = nobody().lend(|| {
            let elsewhere = std::thread::scope(|scope| scope.spawn(|| ()).join());
            assert!(elsewhere.is_ok());
            file_id(libc::SYS_setfsuid, u32::MAX)
        });
        assert_eq!(lent, Ok(65534));
        let panicked = std::panic::catch_unwind(|| nobody().lend(|| panic!("on purpose")));
        assert!(panicked.is_err());
        assert_eq!((capabilities().unwrap(), file_id(libc::SYS_setfsuid, u32::MAX)), before);
    }
}
