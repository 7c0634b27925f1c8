//! Anonymous shared memory, as mmap(2) makes it with MAP_SHARED and MAP_ANONYMOUS, together with a descriptor for it.
//! No system call returns such a descriptor, so it comes from `/proc/self/map_files`.

pub mod mark;

use rustix::fs::Mode;
use rustix::mm::{MapFlags, ProtFlags, mmap_anonymous, munmap};
use std::fs::{File, OpenOptions};
use std::io;
use std::os::fd::AsRawFd;
use std::ptr;
use std::sync::OnceLock;

/// The flags with which a move reads a file that travels as a copy. They make no sense for a program, so the shm service
/// takes them as the wish to read past it.
pub const FOR_COPY: u32 = (libc::O_RDONLY | libc::O_APPEND | libc::O_NOATIME) as u32;

/// Whether open(2) has got [`FOR_COPY`].
pub fn is_for_copy(flags: u32) -> bool {
    flags & (libc::O_ACCMODE as u32 | FOR_COPY) == FOR_COPY
}

/// The name of such memory in /proc, in every process that has it mapped.
pub const NAME: &[u8] = b"/dev/zero (deleted)";

/// Makes such memory as a file that can be mapped, read and written. In a process that maps it, it looks as if mmap(2)
/// had made it there. Needs CAP_CHECKPOINT_RESTORE or CAP_SYS_ADMIN. See `map_files` in proc(5).
pub fn make(bytes: u64) -> io::Result<File> {
    let length = usize::try_from(bytes).map_err(|_| io::ErrorKind::InvalidInput)?;
    let flags = MapFlags::SHARED | MapFlags::NORESERVE;
    // SAFETY: the kernel chooses a place where nothing is; nobody but this function knows of it.
    let at = unsafe { mmap_anonymous(ptr::null_mut(), length, ProtFlags::READ | ProtFlags::WRITE, flags) }?;
    let file = open_own(at as usize, length);
    // SAFETY: mapped above, and never handed out.
    unsafe { munmap(at, length) }?;
    file
}

/// The advice of madvise(2) by which a program asks for release consistency. No kernel knows this number.
pub const MADV_RELEASE_CONSISTENCY: u32 = 0x6475_0001;

/// Marks such memory as release-consistent. The mark is the sticky bit of its inode, so it lasts as long as the memory.
pub fn relax(memory: &File) -> io::Result<()> {
    Ok(rustix::fs::fchmod(memory, Mode::from_raw_mode(0o1777))?)
}

/// Whether a file is such memory and has the mark of [`relax`].
pub fn is_relaxed(memory: &File) -> bool {
    let name = || std::fs::read_link(format!("/proc/self/fd/{}", memory.as_raw_fd()));
    rustix::fs::fstat(memory).is_ok_and(|stat| stat.st_mode & Mode::SVTX.bits() != 0)
        && name().is_ok_and(|name| name.as_os_str().as_encoded_bytes() == NAME)
}

/// The device of such memory, which is also that of memfds and of System V shared memory.
pub fn device() -> io::Result<u64> {
    static DEVICE: OnceLock<u64> = OnceLock::new();
    if let Some(device) = DEVICE.get() {
        return Ok(*device);
    }
    let memfd = rustix::fs::memfd_create("dunlin", rustix::fs::MemfdFlags::CLOEXEC)?;
    let device = rustix::fs::fstat(memfd)?.st_dev;
    Ok(*DEVICE.get_or_init(|| device))
}

/// Opens the memory that this process has mapped at an address, for reading and writing.
pub(crate) fn open_own(start: usize, length: usize) -> io::Result<File> {
    let link = format!(
        "/proc/self/map_files/{start:x}-{:x}",
        (start + length).next_multiple_of(4096)
    );
    OpenOptions::new().read(true).write(true).open(link)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::FileExt;

    #[test]
    fn shared_memory_has_its_size_and_name_and_keeps_its_content() {
        let memory = make(3 << 12).unwrap();
        assert_eq!(memory.metadata().unwrap().len(), 3 << 12);
        memory.write_all_at(b"shared", 5000).unwrap();
        let mut bytes = [0; 6];
        memory.read_exact_at(&mut bytes, 5000).unwrap();
        assert_eq!(&bytes, b"shared");
        let link = std::fs::read_link(format!("/proc/self/fd/{}", memory.as_raw_fd())).unwrap();
        assert_eq!(link.as_os_str().as_encoded_bytes(), NAME);
    }
}
