//! System V shared memory of a nest. See shmget(2), shmat(2) and shmctl(2).
//!
//! Its ids mean something in one IPC namespace only, so each function gets the namespace (`/proc/PID/ns/ipc`).

use crate::ipc::{NextId, ObjectKind};
use crate::namespace::in_ipc;
use crate::{Errno, check};
use rustix::fd::BorrowedFd;
use serde::{Deserialize, Serialize};
use std::io;

/// A segment of System V shared memory, without its content.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Segment {
    /// The number by which attached processes know it.
    pub id: i32,
    /// The number by which other processes find it. 0 (IPC_PRIVATE) if they cannot.
    pub key: i32,
    /// The length in bytes.
    pub bytes: u64,
    /// The user and group that own it.
    pub owner: (u32, u32),
    /// The permissions, and whether it is removed when the last process detaches it (SHM_DEST).
    pub mode: u32,
}

/// Set in a mode if the segment is removed when the last process detaches it.
const SHM_DEST: u32 = 0o1000;

/// Reads the properties of a segment, and how many times it is attached.
pub fn stat(namespace: BorrowedFd<'_>, id: i32) -> io::Result<(Segment, u64)> {
    in_ipc(namespace, || {
        let about = ask(id)?;
        let segment = Segment {
            id,
            key: about.shm_perm.__key,
            bytes: about.shm_segsz as u64,
            owner: (about.shm_perm.uid, about.shm_perm.gid),
            mode: u32::from(about.shm_perm.mode),
        };
        Ok((segment, about.shm_nattch))
    })
}

fn ask(id: i32) -> io::Result<libc::shmid_ds> {
    // SAFETY: all fields are integers, so zeros are a value.
    let mut about: libc::shmid_ds = unsafe { std::mem::zeroed() };
    // SAFETY: the kernel fills the structure, which lives across the call.
    done(unsafe { libc::shmctl(id, libc::IPC_STAT, &raw mut about) })?;
    Ok(about)
}

/// Makes an empty segment with its id. Fails with `AlreadyExists` if the id or the key is in use. Needs
/// CAP_CHECKPOINT_RESTORE and a kernel with CONFIG_CHECKPOINT_RESTORE.
pub fn make(namespace: BorrowedFd<'_>, segment: &Segment) -> io::Result<()> {
    in_ipc(namespace, || {
        // A refused call would leave the id to the next segment of anybody.
        // SAFETY: a call on plain integers.
        if segment.key != libc::IPC_PRIVATE && unsafe { libc::shmget(segment.key, 0, 0) } >= 0 {
            return Err(io::ErrorKind::AlreadyExists.into());
        }
        let _next = NextId::set(ObjectKind::Memory, segment.id)?;
        let flags = libc::IPC_CREAT | libc::IPC_EXCL | (segment.mode & 0o777) as i32;
        // SAFETY: a call on plain integers.
        let id = done(unsafe { libc::shmget(segment.key, segment.bytes as usize, flags) })?;
        let owned = match id == segment.id {
            true => give(id, segment),
            false => Err(io::ErrorKind::AlreadyExists.into()),
        };
        owned.inspect_err(|_| drop(destroy(id)))
    })
}

fn give(id: i32, segment: &Segment) -> io::Result<()> {
    let mut about = ask(id)?;
    (about.shm_perm.uid, about.shm_perm.gid) = segment.owner;
    // SAFETY: the kernel reads the structure, which lives across the call.
    done(unsafe { libc::shmctl(id, libc::IPC_SET, &raw mut about) }).map(drop)
}

/// Removes a segment. If processes have it attached, that happens when the last of them detaches it.
pub fn remove(namespace: BorrowedFd<'_>, id: i32) -> io::Result<()> {
    in_ipc(namespace, || destroy(id))
}

fn destroy(id: i32) -> io::Result<()> {
    // SAFETY: a call on plain integers.
    done(unsafe { libc::shmctl(id, libc::IPC_RMID, std::ptr::null_mut()) }).map(drop)
}

/// Whether the caller's IPC namespace has a segment with this id.
pub fn exists(id: i32) -> bool {
    ask(id).is_ok()
}

/// A segment that this process has attached, so that the kernel counts it as used.
#[derive(Debug)]
pub struct Attachment(usize);

impl Attachment {
    /// Attaches a segment, and opens its memory for reading and writing.
    pub fn new(namespace: BorrowedFd<'_>, id: i32) -> io::Result<(Attachment, std::fs::File)> {
        in_ipc(namespace, || {
            // SAFETY: a new mapping at an address of the kernel's choice, which nothing reads.
            let attachment = Attachment(check(unsafe { libc::shmat(id, std::ptr::null(), 0) } as i64)? as usize);
            let memory = crate::shared::open_own(attachment.0, ask(id)?.shm_segsz)?;
            Ok((attachment, memory))
        })
    }
}

impl Drop for Attachment {
    fn drop(&mut self) {
        // SAFETY: attached in `new`, and nobody else has the address.
        unsafe { libc::shmdt(self.0 as *const libc::c_void) };
    }
}

impl Segment {
    /// The segment as it is after IPC_RMID.
    pub fn removed(self) -> Segment {
        Segment {
            key: libc::IPC_PRIVATE,
            mode: self.mode | SHM_DEST,
            ..self
        }
    }

    /// Whether it was removed, and only lives until the last process detaches it.
    pub fn is_removed(&self) -> bool {
        self.mode & SHM_DEST != 0
    }
}

fn done(answer: i32) -> io::Result<i32> {
    let value = check(i64::from(answer)).map_err(|errno: Errno| io::Error::from(errno))?;
    Ok(value as i32)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::fd::AsFd;

    #[test]
    fn a_segment_is_made_with_its_id_and_removed() {
        // On the machine, another program may have the key or the index of this id.
        let namespace = crate::namespace::new_ipc().unwrap();
        let segment = Segment {
            id: 32768 * 1000 + 17,
            key: 0x0d17,
            bytes: 5000,
            owner: (7, 8),
            mode: 0o640,
        };
        make(namespace.as_fd(), &segment).unwrap();
        assert_eq!(stat(namespace.as_fd(), segment.id).unwrap(), (segment, 0));
        let error = make(namespace.as_fd(), &segment).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::AlreadyExists);
        remove(namespace.as_fd(), segment.id).unwrap();
        assert!(stat(namespace.as_fd(), segment.id).is_err());
    }
}
