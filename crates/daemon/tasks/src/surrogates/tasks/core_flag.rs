//! Lets a surrogate end with the flag of a core dump (WCOREDUMP), as its process did.
//!
//! The kernel sets that flag only for a task that has begun to write a dump. The real dump was written where the process
//! was, and must not get a rival. So the surrogate dumps into an empty file system that is mounted nowhere. That works
//! only if `kernel.core_pattern` names a file. See core(5).

use crate::surrogates::tasks::{Surrogates, other, succeeded};
use dunlin_process::tracee::install::Wanted;
use dunlin_proto::ids::Pid;
use dunlin_sys::namespace::detached_mount;
use dunlin_sys::nr;
use dunlin_sys::procfs::{ProcDir, limits};
use dunlin_sys::ptrace::{Options, Stopped};
use rustix::fs::{AtFlags, Mode, OFlags, chmodat, mkdirat, openat};
use std::fs::OpenOptions;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::Arc;

pub(super) const RLIMIT_CORE: u32 = 4;
const PR_SET_DUMPABLE: u64 = 4;
const CLONE_NEWUSER: u64 = 0x1000_0000;
/// With a lower limit, the kernel begins no dump.
const LEAST_BYTES: u64 = dunlin_sys::PAGE;
const DIRECTORY_FD: i32 = 3;
const UTS_FIELD_BYTES: usize = 65;

impl Surrogates {
    /// Prepares a stopped surrogate to write a dump that nobody sees. `at` is the address of a `syscall` instruction.
    pub(super) fn arrange_dump(
        &self,
        (pid, signal): (Pid, i32),
        thread: &Stopped,
        at: u64,
        options: Options,
    ) -> io::Result<()> {
        let pattern = std::fs::read_to_string("/proc/sys/kernel/core_pattern")?;
        if pattern.starts_with(['|', '@']) {
            return Err(io::Error::other("kernel.core_pattern names a program or a socket"));
        }
        let call = |number, [first, second]: [u64; 2]| -> io::Result<()> {
            Ok(succeeded(thread.inject(at, number, [first, second, 0, 0, 0, 0])?)?)
        };
        // The descriptor of a mount has O_PATH, and the kernel installs no such descriptor.
        let mount = detached_mount("tmpfs")?;
        let dir = ProcDir::process(thread.tid());
        let place = (thread.registers()?.rsp - 1024) & !15;
        let memory = OpenOptions::new().read(true).write(true).open(dir.path("mem"))?;
        // The name of the machine is the second field of a `struct utsname`.
        let mut name = [0; UTS_FIELD_BYTES];
        call(nr::UNAME, [place, 0])?;
        memory.read_exact_at(&mut name, place + UTS_FIELD_BYTES as u64)?;
        let (status, name) = (dir.status()?, String::from_utf8_lossy(&name));
        let values = [
            ('u', status.uids[0].to_string()),
            ('g', status.gids[0].to_string()),
            ('p', status.own_pid().to_string()),
            ('s', signal.to_string()),
            ('e', String::from_utf8_lossy(&dir.stat()?.comm).into_owned()),
            ('h', name.split('\0').next().unwrap_or_default().to_owned()),
        ];
        make_directories(&mount, &expand(&pattern, &values))?;
        let directory = Wanted {
            fd: Arc::new(openat(&mount, ".", OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())?),
            number: DIRECTORY_FD,
            close_on_exec: true,
        };
        let installed = self.installer.install(thread, at, pid, vec![directory], options);
        installed.map_err(other)?;
        call(nr::FCHDIR, [DIRECTORY_FD as u64, 0])?;
        let all = limits::parse(&dir.text("limits")?)?;
        let hard = all.get(RLIMIT_CORE as usize).map_or(0, |(_, hard)| *hard);
        let limit = [LEAST_BYTES, hard.max(LEAST_BYTES)].map(u64::to_le_bytes).concat();
        memory.write_all_at(&limit, place)?;
        call(nr::SETRLIMIT, [u64::from(RLIMIT_CORE), place])?;
        if pattern.contains('/') {
            memory.write_all_at(b".\0", place)?;
            // An ordinary user may change its root only in a user namespace of its own.
            let enter = || call(nr::CHROOT, [place, 0]);
            enter().or_else(|_| call(nr::UNSHARE, [CLONE_NEWUSER, 0]).and_then(|()| enter()))?;
        }
        call(nr::PRCTL, [PR_SET_DUMPABLE, 1])
    }
}

/// Replaces the specifiers of a pattern, such as `%u`, as the kernel will. Those without a value are dropped.
fn expand(pattern: &str, values: &[(char, String)]) -> String {
    let (mut path, mut rest) = (String::new(), pattern.chars());
    while let Some(next) = rest.next() {
        match (next == '%').then(|| rest.next()).flatten() {
            None | Some('%') => path.push(next),
            Some(letter) => path.extend(values.iter().find(|it| it.0 == letter).map(|it| it.1.replace('/', "!"))),
        }
    }
    path
}

/// Makes the directories of a pattern below its new root.
fn make_directories(root: &OwnedFd, pattern: &str) -> io::Result<()> {
    let (mut path, all) = (PathBuf::new(), Mode::from_raw_mode(0o777));
    let directories = pattern.rsplit_once('/').map_or("", |it| it.0).split('/');
    for name in directories.filter(|name| !["", ".", ".."].contains(name)) {
        path.push(name);
        mkdirat(root, &path, all)?;
        chmodat(root, &path, all, AtFlags::empty())?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn specifiers_are_replaced_as_by_the_kernel() {
        let values = [('u', "1000".into()), ('e', "a/b".into())];
        assert_eq!(expand("/cores/%u/%%u-%e/%t", &values), "/cores/1000/%u-a!b/");
    }

    #[test]
    fn the_directories_of_a_pattern_are_made_for_all_users() {
        for pattern in ["/var/crash/core.%p\n", "../var//crash/core"] {
            let root = detached_mount("tmpfs").unwrap();
            make_directories(&root, pattern).unwrap();
            let made = rustix::fs::statat(&root, "var/crash", AtFlags::empty()).unwrap();
            assert_eq!(made.st_mode, 0o40_777);
        }
    }
}
