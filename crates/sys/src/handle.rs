//! File handles. A handle identifies an inode in its file system, and never stands for another one later. See
//! name_to_handle_at(2).

use crate::{Errno, check};
use std::os::fd::{AsRawFd, BorrowedFd, FromRawFd, OwnedFd};

/// The handle of a file. Its bytes contain the inode's number and generation.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Handle {
    /// The type of the handle, as the file system numbers it.
    pub kind: i32,
    /// The content. Only the file system understands it.
    pub bytes: Vec<u8>,
}

const MAX_BYTES: usize = 128;

#[repr(C)]
struct Raw {
    length: u32,
    kind: i32,
    bytes: [u8; MAX_BYTES],
}

/// The handle of an open file, which may be opened with O_PATH. Errors: EOPNOTSUPP if its file system has no handles.
pub fn of(file: BorrowedFd<'_>) -> Result<Handle, Errno> {
    /// Also accepts file systems that can name a file by a handle but not open it by one (Linux 6.5).
    const AT_HANDLE_FID: i32 = 0x200;
    let first = name_to_handle(file, 0);
    match first {
        Err(Errno(libc::EOPNOTSUPP)) => name_to_handle(file, AT_HANDLE_FID).map_err(|_| Errno(libc::EOPNOTSUPP)),
        answer => answer,
    }
}

/// Opens the file with this handle (O_PATH), in the mount of another open file. See open_by_handle_at(2).
pub fn open(mount: BorrowedFd<'_>, handle: &Handle) -> Result<OwnedFd, Errno> {
    let mut raw = Raw {
        length: handle.bytes.len() as u32,
        kind: handle.kind,
        bytes: [0; MAX_BYTES],
    };
    let bytes = raw.bytes.get_mut(..handle.bytes.len());
    bytes.ok_or(Errno(libc::EINVAL))?.copy_from_slice(&handle.bytes);
    let how = libc::O_PATH | libc::O_CLOEXEC;
    // SAFETY: the kernel reads the header and `length` bytes, and returns a descriptor that nobody else has.
    let fd = check(unsafe { libc::syscall(libc::SYS_open_by_handle_at, mount.as_raw_fd(), &raw const raw, how) })?;
    // SAFETY: as above.
    Ok(unsafe { OwnedFd::from_raw_fd(fd as i32) })
}

fn name_to_handle(file: BorrowedFd<'_>, flags: i32) -> Result<Handle, Errno> {
    let mut raw = Raw {
        length: MAX_BYTES as u32,
        kind: 0,
        bytes: [0; MAX_BYTES],
    };
    let mut mount = 0i32;
    // SAFETY: the path is an empty C string. The kernel writes the header, at most `length` bytes, and an int.
    check(unsafe {
        libc::syscall(
            libc::SYS_name_to_handle_at,
            file.as_raw_fd(),
            c"".as_ptr(),
            &raw mut raw,
            &raw mut mount,
            libc::AT_EMPTY_PATH | flags,
        )
    })?;
    let length = (raw.length as usize).min(MAX_BYTES);
    Ok(Handle {
        kind: raw.kind,
        bytes: raw.bytes[..length].to_vec(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs::File;
    use std::os::fd::AsFd;

    #[test]
    fn a_file_always_has_the_same_handle_and_other_files_differ() {
        let of = |path: &str| of(File::open(path).unwrap().as_fd()).unwrap();
        assert_eq!(of("/etc/passwd"), of("/etc/../etc/passwd"));
        assert_ne!(of("/etc/passwd"), of("/etc/group"));
    }
}
