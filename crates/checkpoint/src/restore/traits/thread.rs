//! Gives threads the rights that they have in place of their first thread's.

use super::{PR_GET_SECUREBITS, PR_SET_DUMPABLE, PR_SET_NO_NEW_PRIVS, add_credentials, add_filters, verify};
use crate::restore::Blank;
use dunlin_process::descriptors::Kit;
use dunlin_process::error::{During, RestoreError};
use dunlin_process::image::{Essence, Traits};
use dunlin_process::obstacle::obstacle;
use dunlin_sys::nr;
use dunlin_sys::ptrace::Stopped;
use dunlin_sys::script::Script;

/// The threads must exist, and have the rights of the process.
pub fn set_all(blank: &Blank, essence: &Essence, kit: &Kit<'_>) -> Result<(), RestoreError> {
    const STEP: &str = "setting the rights of a thread";
    let (pid, process) = (blank.tracee.pid, &essence.traits);
    for thread in &essence.threads {
        let (Some((own, securebits)), Some(&host)) = (&thread.rights, blank.threads.get(&thread.tid)) else {
            continue;
        };
        let traits = Traits {
            uids: own.uids,
            gids: own.gids,
            groups: own.groups.clone(),
            capabilities: own.capabilities,
            no_new_privs: own.no_new_privs,
            securebits: *securebits,
            ..process.clone()
        };
        let mut script = Script::new(&blank.tracee.foothold.arena);
        if own.no_new_privs {
            script.call("prctl", nr::PRCTL, &[PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0]);
        }
        add_filters(blank, &mut script, &own.seccomp, kit)?;
        add_credentials(&mut script, &traits, process.capabilities[1]);
        // A change of credentials resets this for the whole process.
        script.attempt("prctl", nr::PRCTL, &[PR_SET_DUMPABLE, process.dumpable.into(), 0, 0, 0]);
        let bits = script.attempt("prctl", nr::PRCTL, &[PR_GET_SECUREBITS, 0, 0, 0, 0]);
        let answers = script.run(&Stopped::find(host).during(pid, STEP)?).during(pid, STEP)?;
        if answers.of(bits) != i64::from(*securebits) {
            let (what, why) = (
                format_args!("thread {}", thread.tid),
                "it has secure bits that the first thread may not set",
            );
            return Err(RestoreError::Obstacles(vec![obstacle(
                pid,
                "permission",
                what,
                why,
                "keep the process on this node",
            )]));
        }
        verify(blank, host, &traits)?;
    }
    Ok(())
}
