//! Finds rights that a process or a thread would lose by a move.

use crate::files::{FileRef, relative};
use crate::obstacle::obstacle;
use crate::tracee::privileges;
use dunlin_proto::control::Obstacle;
use dunlin_proto::ids::Pid;
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::procfs::status::Status;
use rustix::fs::{Mode, OFlags, ResolveFlags, openat2};
use std::fs::File;
use std::os::unix::fs::FileExt;

/// Reports privileges that the process could not regain when it returns to this node.
pub(crate) fn look(pid: Pid, status: &Status, securebits: u32, obstacles: &mut Vec<Obstacle>) {
    if let Some(lost) = privileges::lost(status, securebits) {
        obstacles.push(obstacle(
            pid,
            "permission",
            format_args!("process {pid}"),
            format!("it could not get back {lost}, when it comes home"),
            "keep the process on this node",
        ));
    }
}

/// Whether a process has a root directory (chroot) that lacks its dynamic linker, and no privilege. The surrogate that it
/// leaves behind could not execute its program again.
pub(crate) fn is_jailed(dir: &ProcDir, status: &Status, root: &FileRef) -> bool {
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

/// What a thread has that differs from the first thread. The kernel keeps credentials and filters for each thread, but
/// a restore gives all threads those of the first.
pub(crate) fn of_its_own(thread: &Status, leader: &Status) -> Option<&'static str> {
    if (thread.uids, thread.gids) != (leader.uids, leader.gids) || thread.groups != leader.groups {
        Some("users or groups")
    } else if thread.capabilities != leader.capabilities {
        Some("capabilities")
    } else if thread.seccomp_filters != leader.seccomp_filters || thread.no_new_privs != leader.no_new_privs {
        Some("seccomp filters")
    } else {
        None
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
