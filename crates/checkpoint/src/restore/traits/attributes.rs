//! Restores what only the task itself can write in /proc: its AppArmor profile, and the login user that getlogin(3) reads.

use crate::restore::Blank;
use dunlin_process::descriptors::Kit;
use dunlin_process::error::{During, RestoreError};
use dunlin_process::labels::container_profile;
use dunlin_process::obstacle::obstacle;
use dunlin_sys::nr;
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::script::Script;
use std::fs::File;

const O_WRONLY_CLOEXEC: u64 = 0o2_000_001;

/// Gives the blank this login user, if both kernels have audit. Threads that are made later inherit it.
pub(super) fn set_login(blank: &Blank, wanted: Option<u32>, kit: &Kit<'_>) -> Result<(), RestoreError> {
    let (tracee, dir) = (&blank.tracee, ProcDir::process(blank.tracee.host));
    let Some(wanted) = wanted.filter(|wanted| dir.login_uid().is_some_and(|has| has != *wanted)) else {
        return Ok(());
    };
    write(blank, kit, "loginuid", &wanted.to_string())?;
    if dir.login_uid() == Some(wanted) {
        return Ok(());
    }
    Err(RestoreError::Obstacles(vec![obstacle(
        tracee.pid,
        "permission",
        format_args!("process {}", tracee.pid),
        format!(
            "its login user {} (loginuid) cannot be set on the destination",
            wanted as i32
        ),
        "choose a node whose daemon was not started from a login, or has CAP_AUDIT_CONTROL",
    )]))
}

/// Gives the blank the AppArmor profile of a container, or makes sure that it has none.
pub(super) fn set_profile(blank: &Blank, wanted: Option<&str>, kit: &Kit<'_>) -> Result<(), RestoreError> {
    let (tracee, dir) = (&blank.tracee, ProcDir::process(blank.tracee.host));
    let has_it = || {
        container_profile(&dir)
            .map(|it| it.as_deref() == wanted)
            .during(tracee.pid, "reading its profile")
    };
    if let Some(name) = wanted
        && !has_it()?
    {
        write(blank, kit, "attr/apparmor/current", &format!("changeprofile {name}"))?;
    }
    if has_it()? {
        return Ok(());
    }
    Err(RestoreError::Obstacles(vec![obstacle(
        tracee.pid,
        "permission",
        format_args!("process {}", tracee.pid),
        format!(
            "it cannot get the AppArmor profile {} on the destination",
            wanted.unwrap_or("unconfined").escape_debug()
        ),
        "choose a node with AppArmor; podman loads its profile when it runs a container there",
    )]))
}

/// The caller reads the file again, to see whether the kernel has agreed.
/// The blank is root, and a sandbox may have anything at /proc. So it gets its directory from the daemon.
fn write(blank: &Blank, kit: &Kit<'_>, path: &str, value: &str) -> Result<(), RestoreError> {
    const STEP: &str = "setting its attributes in /proc";
    let tracee = &blank.tracee;
    let own = super::lend(
        blank,
        File::open(ProcDir::process(tracee.host).path(""))
            .during(tracee.pid, STEP)?
            .into(),
        kit,
    )?;
    let mut script = Script::new(&tracee.foothold.arena);
    let path = script.text(path.as_bytes());
    let opened = script.attempt("openat", nr::OPENAT, &[own, path.address, O_WRONLY_CLOEXEC]);
    script.call("close", nr::CLOSE, &[own]);
    let answers = script.run(&tracee.leader).during(tracee.pid, STEP)?;
    let Ok(fd) = u64::try_from(answers.of(opened)) else {
        return Ok(());
    };
    let mut script = Script::new(&tracee.foothold.arena);
    let text = script.text(value.as_bytes());
    script.attempt("write", nr::WRITE, &[fd, text.address, value.len() as u64]);
    script.call("close", nr::CLOSE, &[fd]);
    tracee.run(tracee.host, script, STEP)
}
