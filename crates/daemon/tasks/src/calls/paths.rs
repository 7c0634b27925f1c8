//! Finds the file that an argument of a call names, as the kernel would for the caller.

use super::Call;
use crate::processes::NamespaceKind;
use dunlin_sys::namespace::unshare_directories;
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::rights::Rights;
use rustix::fs::{Mode, OFlags, ResolveFlags, open};
use rustix::io::Errno;
use rustix::process::{chroot, fchdir};
use std::io;
use std::os::fd::OwnedFd;

const PATH_MAX: usize = 4096;
const AS_PATH: OFlags = OFlags::PATH.union(OFlags::CLOEXEC);

impl Call {
    /// Opens the file with O_PATH and these `flags`. That can wait for a file server.
    pub fn file(&self, index: usize, flags: OFlags, rights: &Rights) -> io::Result<OwnedFd> {
        let mut path = self.path(self.number(index))?;
        let dir = ProcDir::process(self.host()?);
        // This thread could follow links of /proc that lead out of the caller's user namespace.
        let mut resolve = ResolveFlags::empty();
        resolve.set(ResolveFlags::NO_MAGICLINKS, !self.is_in_nests(NamespaceKind::User)?);
        // The daemon is not in the nest's /proc.
        for own in ["/proc/self/", "/proc/thread-self/"] {
            if path.starts_with(own.as_bytes()) {
                path.splice(
                    ..own.len(),
                    format!(
                        "/proc/{}/",
                        dir.status()?.ns_pids.last().ok_or(io::ErrorKind::NotFound)?
                    )
                    .into_bytes(),
                );
            }
        }

        let [root, cwd] = ["root", "cwd"].map(|name| open(dir.path(name), AS_PATH, Mode::empty()));
        self.check_waiting()?;
        let find = || -> io::Result<OwnedFd> {
            unshare_directories()?;
            fchdir(root?)?;
            chroot(".")?;
            Ok(rights.lend(|| rustix::fs::openat2(cwd?, path, AS_PATH | flags, Mode::empty(), resolve))??)
        };
        dunlin_sys::threads::scoped("find file", find)
    }

    /// Reads page by page, because the one after the path may not be mapped.
    fn path(&self, address: u64) -> io::Result<Vec<u8>> {
        let mut path = vec![0; PATH_MAX];
        let (first, rest) = path.split_at_mut(PATH_MAX - address as usize % PATH_MAX);
        self.read(address, first)?;
        if !first.contains(&0) && !rest.is_empty() {
            self.read(address.wrapping_add(first.len() as u64), rest)?;
        }
        path.truncate(path.iter().position(|byte| *byte == 0).ok_or(Errno::NAMETOOLONG)?);
        Ok(path)
    }
}
