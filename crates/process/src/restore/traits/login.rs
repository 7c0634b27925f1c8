//! Restores the login user of audit, which getlogin(3) reads. Only the task itself can set it.

use crate::error::{During, RestoreError};
use crate::obstacle::obstacle;
use crate::restore::Blank;
use dunlin_sys::nr;
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::script::Script;

const O_WRONLY_CLOEXEC: u64 = 0o2_000_001;

/// Gives the blank this login user, if both kernels have audit. Threads that are made later inherit it.
pub(super) fn set(blank: &Blank, wanted: Option<u32>) -> Result<(), RestoreError> {
    let (tracee, dir) = (&blank.tracee, ProcDir::process(blank.tracee.host));
    let Some(wanted) = wanted.filter(|wanted| dir.login_uid().is_some_and(|has| has != *wanted)) else {
        return Ok(());
    };
    let mut script = Script::new(&tracee.foothold.arena);
    let path = script.text(b"/proc/self/loginuid");
    let opened = script.attempt("open", nr::OPEN, &[path.address, O_WRONLY_CLOEXEC]);
    let answers = script
        .run(&tracee.leader)
        .during(tracee.pid, "setting its login user")?;
    if let Ok(fd) = u64::try_from(answers.of(opened)) {
        let (mut script, digits) = (Script::new(&tracee.foothold.arena), wanted.to_string());
        let text = script.text(digits.as_bytes());
        script.attempt("write", nr::WRITE, &[fd, text.address, digits.len() as u64]);
        script.call("close", nr::CLOSE, &[fd]);
        tracee.run(tracee.host, script, "setting its login user")?;
    }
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
