//! Disks in files, their growth, and their loss of power. See loop(4) and ioctl_xfs_goingdown(2), which ext4 has too.

use crate::{Errno, check};
use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd};
use std::path::PathBuf;

/// How often another process may take a free loop device first.
const ATTEMPTS: usize = 1000;

/// `struct loop_config`.
#[repr(C)]
struct LoopConfig {
    fd: u32,
    block_size: u32,
    before_flags: [u32; 13],
    flags: u32,
    rest: [u64; 30],
}

const _: () = assert!(size_of::<LoopConfig>() == 304);

/// Gives a file a loop device. Returns its path and a descriptor. The device is free again when it is neither open nor
/// mounted.
pub fn attach_loop(image: BorrowedFd<'_>) -> io::Result<(PathBuf, File)> {
    configure_loop(image, 0, 0)
}

/// The same for a file that is open with O_DIRECT, in blocks of this size. Many requests can then be under way.
pub fn attach_direct_loop(image: BorrowedFd<'_>, block_size: u32) -> io::Result<(PathBuf, File)> {
    const LO_FLAGS_DIRECT_IO: u32 = 16;
    configure_loop(image, block_size, LO_FLAGS_DIRECT_IO)
}

fn configure_loop(image: BorrowedFd<'_>, block_size: u32, flags: u32) -> io::Result<(PathBuf, File)> {
    const LOOP_CTL_GET_FREE: libc::Ioctl = 0x4c82;
    const LOOP_CONFIGURE: libc::Ioctl = 0x4c0a;
    const LO_FLAGS_AUTOCLEAR: u32 = 4;
    let control = File::open("/dev/loop-control")?;
    let config = LoopConfig {
        fd: image.as_raw_fd() as u32,
        block_size,
        before_flags: [0; 13],
        flags: flags | LO_FLAGS_AUTOCLEAR,
        rest: [0; 30],
    };
    for _ in 0..ATTEMPTS {
        // SAFETY: the request takes no argument.
        let number = check(unsafe { libc::ioctl(control.as_raw_fd(), LOOP_CTL_GET_FREE) }.into())?;
        let path = PathBuf::from(format!("/dev/loop{number}"));
        let device = File::options().read(true).write(true).open(&path)?;
        // SAFETY: the kernel reads a `struct loop_config`, which outlives the call.
        match check(unsafe { libc::ioctl(device.as_raw_fd(), LOOP_CONFIGURE, &raw const config) }.into()) {
            Ok(_) => return Ok((path, device)),
            Err(Errno(libc::EBUSY)) => std::thread::sleep(std::time::Duration::from_millis(1)),
            Err(error) => return Err(error.into()),
        }
    }
    Err(Errno(libc::EBUSY).into())
}

/// Grows the mounted ext4 of this file, and the loop device below it, to the size that its image has now. Needs CAP_SYS_RESOURCE.
pub fn grow_ext4(file: BorrowedFd<'_>, bytes: u64) -> io::Result<()> {
    const LOOP_SET_CAPACITY: libc::Ioctl = 0x4c07;
    const EXT4_IOC_RESIZE_FS: libc::Ioctl = 0x4008_6610;
    let number = rustix::fs::fstat(file)?.st_dev;
    let (major, minor) = (rustix::fs::major(number), rustix::fs::minor(number));
    let described = std::fs::read_link(format!("/sys/dev/block/{major}:{minor}"))?;
    let device = File::open(PathBuf::from("/dev").join(described.file_name().unwrap_or_default()))?;
    // SAFETY: the request takes no argument.
    check(unsafe { libc::ioctl(device.as_raw_fd(), LOOP_SET_CAPACITY, 0) }.into())?;
    let blocks: u64 = bytes / rustix::fs::fstatvfs(file)?.f_frsize;
    // SAFETY: the kernel reads eight bytes, which outlive the call.
    check(unsafe { libc::ioctl(file.as_raw_fd(), EXT4_IOC_RESIZE_FS, &raw const blocks) }.into())?;
    Ok(())
}

/// Stops the whole file system of this file. It writes neither its data nor its journal, and later calls fail with EIO.
pub fn shut_down(file: BorrowedFd<'_>) -> io::Result<()> {
    const EXT4_IOC_SHUTDOWN: libc::Ioctl = 0x8004_587d;
    const EXT4_GOING_FLAGS_NOLOGFLUSH: u32 = 2;
    let how = EXT4_GOING_FLAGS_NOLOGFLUSH;
    // SAFETY: the kernel reads four bytes, which outlive the call.
    check(unsafe { libc::ioctl(file.as_raw_fd(), EXT4_IOC_SHUTDOWN, &raw const how) }.into())?;
    Ok(())
}
