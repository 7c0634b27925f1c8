//! Corrects the traits that a program has changed between the plan and the freeze.

use super::credentials::add_capabilities;
use super::{
    PR_SET_DUMPABLE, add_free_traits, add_limits, limits_meanwhile, set, set_directories, set_from_outside,
    verify_limits,
};
use crate::restore::{Blank, threads};
use dunlin_process::confinement::tasks;
use dunlin_process::descriptors::Kit;
use dunlin_process::error::RestoreError;
use dunlin_process::image::{Essence, Traits};
use dunlin_sys::nr;
use dunlin_sys::script::Script;

fn have_same_rights(old: &Traits, new: &Traits) -> bool {
    old.uids == new.uids
        && old.gids == new.gids
        && old.groups == new.groups
        && old.capabilities == new.capabilities
        && old.securebits == new.securebits
        && old.no_new_privs == new.no_new_privs
        && old.login_uid == new.login_uid
        && old.profile == new.profile
        && old.root == new.root
}

/// Sets all traits again if the rights have changed. The blank has the rights of the plan, so it can do what the process has done
/// with them. Its other threads end, and inherit the new rights when they are made again.
pub fn follow_rights(blank: &mut Blank, essence: &Essence, kit: &mut Kit<'_>) -> Result<(), RestoreError> {
    if have_same_rights(&blank.image.traits, &essence.traits) && essence.seccomp == blank.image.seccomp {
        return Ok(());
    }
    threads::end_others(blank, [blank.tracee.pid])?;
    let [inheritable, permitted, ..] = blank.image.traits.capabilities;
    let mut script = Script::new(&blank.tracee.foothold.arena);
    add_capabilities(&mut script, [permitted, permitted, inheritable]);
    blank
        .tracee
        .run(blank.tracee.host, script, "raising its capabilities")?;
    blank.is_limited_last |= tasks::is_tight(&essence.traits, essence.threads.len());
    blank.image.traits.clone_from(&essence.traits);
    blank.image.seccomp.clone_from(&essence.seccomp);
    set(blank, &essence.traits, &essence.seccomp, kit)
}

/// Corrects the traits that are no rights.
pub fn correct(blank: &mut Blank, essence: &Essence, kit: &mut Kit<'_>) -> Result<(), RestoreError> {
    let new = &essence.traits;
    if !have_same_rights(&blank.image.traits, new) {
        return Err(RestoreError::Unsound {
            pid: blank.tracee.pid,
            why: "its rights were not loaded",
        });
    }
    let mut script = Script::new(&blank.tracee.foothold.arena);
    add_free_traits(&mut script, new);
    if new.dumpable <= 1 {
        script.call("prctl", nr::PRCTL, &[PR_SET_DUMPABLE, u64::from(new.dumpable), 0, 0, 0]);
    }
    let limits = limits_meanwhile(blank, new)?;
    add_limits(blank, &mut script, &limits)?;
    blank.tracee.run(blank.tracee.host, script, "correcting traits")?;
    verify_limits(blank, &limits)?;
    set_from_outside(blank, new)?;
    if blank.image.traits.cwd != new.cwd {
        set_directories(blank, new, kit)?;
    }
    blank.image.traits = new.clone();
    Ok(())
}
