//! Finds rights that a process or a thread would lose by a move.

use crate::files::{FileRef, relative};
use crate::tracee::privileges::{CAP_SETGID, CAP_SETUID};
use crate::traits::ThreadRights;
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::procfs::status::Status;
use rustix::fs::{Mode, OFlags, ResolveFlags, openat2};
use std::fs::File;
use std::os::unix::fs::FileExt;

/// Whether a process has a root directory (chroot) that lacks its dynamic linker, and no privilege. The surrogate that it
/// leaves behind could not execute its program again.
pub fn is_jailed(dir: &ProcDir, status: &Status, root: &FileRef) -> bool {
    /// CAP_SYS_ADMIN and CAP_CHECKPOINT_RESTORE. With one of them, the surrogate can change its program without
    /// executing it.
    const MAY_BE_GIVEN: u64 = 1 << 21 | 1 << 40;
    let is_free = status.uids[..3].contains(&0) || status.capabilities[1] & MAY_BE_GIVEN != 0;
    let lacks_linker = || {
        let interpreter = interpreter(&File::open(dir.path("exe")).ok()?)?;
        let (root, how) = (File::open(dir.path("root")).ok()?, OFlags::PATH | OFlags::CLOEXEC);
        openat2(root, relative(&interpreter), how, Mode::empty(), ResolveFlags::IN_ROOT).err()
    };
    !is_free && root.path != b"/" && lacks_linker().is_some()
}

/// The program's interpreter, which PT_INTERP names. See elf(5).
fn interpreter(program: &File) -> Option<Vec<u8>> {
    const PT_INTERP: u32 = 3;
    const MAX_PATH: u64 = 4096;
    let bytes = |offset: u64, length: u64| {
        let mut bytes = vec![0; length as usize];
        program.read_exact_at(&mut bytes, offset).ok().map(|()| bytes)
    };
    let number = |bytes: &[u8], at: usize, length: usize| {
        let bytes = bytes.get(at..at + length)?;
        Some(
            bytes
                .iter()
                .rev()
                .fold(0u64, |number, byte| number << 8 | u64::from(*byte)),
        )
    };
    let header = bytes(0, 64)?;
    let (table, size, count) = (
        number(&header, 32, 8)?,
        number(&header, 54, 2)?,
        number(&header, 56, 2)?,
    );
    for index in 0..count {
        let entry = bytes(table.checked_add(index * size)?, 56)?;
        if number(&entry, 0, 4)? == u64::from(PT_INTERP) {
            let path = bytes(number(&entry, 8, 8)?, number(&entry, 32, 8)?.min(MAX_PATH))?;
            return path.split(|byte| *byte == 0).next().map(<[u8]>::to_vec);
        }
    }
    None
}

/// The rights of a thread, without its filters. `None` if they are those of the first thread. A restore begins with those,
/// so the error names what the thread has beyond them.
pub fn of_its_own(thread: &Status, leader: &Status) -> Result<Option<ThreadRights>, &'static str> {
    const SET_IDS: u64 = CAP_SETGID | CAP_SETUID;
    let of = |it: &Status| ThreadRights {
        uids: it.uids,
        gids: it.gids,
        groups: it.groups.clone(),
        capabilities: it.capabilities,
        no_new_privs: it.no_new_privs,
        seccomp: Vec::new(),
    };
    let ([_, permitted, _, bounding, _], [_, may, does, bound, _]) = (thread.capabilities, leader.capabilities);
    if (thread.uids, thread.gids, &thread.groups) != (leader.uids, leader.gids, &leader.groups)
        && does & SET_IDS != SET_IDS
    {
        Err("it has users or groups of its own, which the first thread may not take")
    } else if permitted & !may != 0 || bounding & !bound != 0 {
        Err("it has capabilities that the first thread lacks")
    } else if thread.seccomp_filters < leader.seccomp_filters || leader.no_new_privs && !thread.no_new_privs {
        Err("it lacks seccomp filters or no_new_privs, which the first thread has")
    } else {
        Ok(Some(of(thread)).filter(|own| *own != of(leader) || thread.seccomp_filters != leader.seccomp_filters))
    }
}

#[cfg(test)]
mod tests {
    use super::interpreter;
    use std::fs::File;

    #[test]
    fn a_program_names_its_interpreter() {
        let found = interpreter(&File::open("/proc/self/exe").unwrap()).unwrap();
        assert!(std::path::Path::new(std::str::from_utf8(&found).unwrap()).exists());
        assert_eq!(interpreter(&File::open("/etc/passwd").unwrap()), None);
    }
}
