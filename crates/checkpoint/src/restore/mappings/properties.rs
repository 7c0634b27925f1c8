//! Sets the properties of an address space that are not those of one mapping, or that must come last.

use super::MLOCK_ONFAULT;
use crate::restore::Blank;
use dunlin_process::error::RestoreError;
use dunlin_process::memory::space;
use dunlin_process::space::Space;
use dunlin_sys::script::Script;
use dunlin_sys::{PAGE, nr};

/// Tells the kernel where code, data, heap, stack, arguments and environment are. See PR_SET_MM_MAP in prctl(2).
///
/// `exe` is the blank's descriptor of its program's file, which is closed afterwards. `None` if the blank has its
/// program already.
pub fn describe(blank: &Blank, space: &Space, exe: Option<i32>) -> Result<(), RestoreError> {
    // The kernel checks that the caller may execute the file.
    blank.run_with_access(&space.exe, "describing its address space", |script| {
        add_description(script, space, exe);
        if let Some(exe) = exe {
            script.call("close", nr::CLOSE, &[exe as u64]);
        }
    })
}

/// Adds the call of [`describe`].
pub(super) fn add_description(script: &mut Script<'_>, space: &Space, exe: Option<i32>) {
    space::add_description(script, space.layout, &space.auxv, exe);
}

/// Makes guard pages (first address, number of pages), whatever these pages hold.
pub fn guard(blank: &Blank, guards: &[(u64, u64)]) -> Result<(), RestoreError> {
    const MADV_GUARD_INSTALL: u64 = 102;
    let mappings = &blank.image.space.mappings;
    let mut script = Script::new(&blank.tracee.foothold.arena);
    for (start, pages) in guards {
        if !script.has_room() {
            blank.tracee.run(blank.tracee.host, script, "making guard pages")?;
            script = Script::new(&blank.tracee.foothold.arena);
        }
        let (length, at) = (pages * PAGE, mappings.partition_point(|m| m.end <= *start));
        // The kernel installs no guards in locked memory, but existing guards stay when it is locked.
        let is_locked = mappings.get(at).is_some_and(|m| m.flags.contains(b"lo"));
        if is_locked {
            script.call("munlock", nr::MUNLOCK, &[*start, length]);
        }
        script.call("madvise", nr::MADVISE, &[*start, length, MADV_GUARD_INSTALL]);
        if is_locked {
            script.attempt("mlock2", nr::MLOCK2, &[*start, length, MLOCK_ONFAULT]);
        }
    }
    blank.tracee.run(blank.tracee.host, script, "making guard pages")
}

/// Locks future mappings, if the process had asked for that by mlockall(2).
pub fn lock_later_ones(blank: &Blank) -> Result<(), RestoreError> {
    let mut script = Script::new(&blank.tracee.foothold.arena);
    if blank.image.space.future_locks != 0 {
        script.call("mlockall", nr::MLOCKALL, &[u64::from(blank.image.space.future_locks)]);
    }
    blank.tracee.run(blank.tracee.host, script, "locking later mappings")
}

/// Seals mappings by mseal(2). They cannot be changed afterwards.
pub fn seal(blank: &Blank) -> Result<(), RestoreError> {
    let mut script = Script::new(&blank.tracee.foothold.arena);
    for m in blank.image.space.mappings.iter().filter(|m| m.flags.contains(b"sl")) {
        script.attempt("mseal", nr::MSEAL, &[m.start, m.end - m.start, 0]);
    }
    blank.tracee.run(blank.tracee.host, script, "sealing mappings")
}
