//! Takes a blank into its user namespace. On its way, it makes each cgroup and time namespace from within the owner of that.

use super::lend;
use crate::restore::Blank;
use crate::restore::namespaces::{of, refused, unshare, unshare_clocks};
use dunlin_process::descriptors::Kit;
use dunlin_process::error::{During, RestoreError};
use dunlin_process::image::Traits;
use dunlin_process::namespaces::CarriedKind;
use dunlin_sys::nr;
use dunlin_sys::script::Script;
use rustix::thread::LinkNameSpaceType;
use std::fs::File;
use std::io::ErrorKind;

const STEP: &str = "entering its namespaces";

/// Gives the blank a descriptor of each of its user namespaces, and returns their numbers.
pub(super) fn lend_all(blank: &Blank, traits: &Traits, kit: &Kit<'_>) -> Result<Vec<u64>, RestoreError> {
    let made = |id| {
        kit.common
            .namespace(id)
            .ok_or(ErrorKind::NotFound.into())
            .and_then(File::try_clone)
    };
    traits
        .users
        .iter()
        .map(|own| lend(blank, made(own.id).during(blank.tracee.pid, STEP)?.into(), kit))
        .collect()
}

/// The blank has all capabilities afterwards.
pub(super) fn enter_all(
    blank: &Blank,
    traits: &Traits,
    numbers: &[u64],
    kit: &mut Kit<'_>,
) -> Result<(), RestoreError> {
    let (tracee, pid) = (&blank.tracee, blank.tracee.pid);
    let last_of_clocks = traits.users.iter().rfind(|it| traits.clock_owners.contains(&it.id));
    for (users, number) in traits.users.iter().zip(numbers) {
        join(blank, *number)?;
        let missing = traits
            .own(CarriedKind::Cgroup)
            .filter(|id| kit.common.namespace(*id).is_none());
        if let Some(id) = missing.filter(|_| traits.cgroup_owner() == Some(users.id)) {
            let made = unshare(tracee, LinkNameSpaceType::ControlGroup).and_then(|()| of(pid, "cgroup", kit));
            kit.common.namespaces.insert(id, made.map_err(refused(pid, "cgroup"))?);
        }
        if traits.clock_owners[0] == users.id {
            // The new one inherits the offsets.
            let made = unshare(tracee, LinkNameSpaceType::Time).and_then(|()| of(pid, "time_for_children", kit));
            join(blank, lend(blank, made.map_err(refused(pid, "time"))?.into(), kit)?)?;
        }
        if last_of_clocks == Some(users) {
            unshare_clocks(tracee, traits).map_err(refused(pid, "time"))?;
        }
    }
    Ok(())
}

fn join(blank: &Blank, number: u64) -> Result<(), RestoreError> {
    let mut script = Script::new(&blank.tracee.foothold.arena);
    script.call("setns", nr::SETNS, &[number, 0]);
    script.call("close", nr::CLOSE, &[number]);
    blank.tracee.run(blank.tracee.host, script, STEP).map(drop)
}
