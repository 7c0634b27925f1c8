//! The packaged unit of systemd, which runs the daemon of a machine.

use crate::exit::{self, FAILED, Failed, UNREACHABLE};
use dunlin_lab::control::Connection;
use dunlin_peers::config::NodeConfig;
use dunlin_proto::control::Request;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

/// The configuration that the packaged unit reads.
pub const CONFIG: &str = "/etc/dunlin/node.toml";
/// How long a daemon may take to answer after its unit was started. A failure is noticed at once, so this only ends the wait for
/// one that hangs. An emulated machine on a busy host needs minutes.
const ANSWER_WITHIN: Duration = Duration::from_secs(480);
const LOOK_EVERY: Duration = Duration::from_millis(100);
/// systemd starts the daemon again without end. After so many starts, a command gives up.
const FAILED_STARTS: u64 = 3;
const SEE_JOURNAL: &str = "`journalctl -u dunlin` tells why";

/// Starts the daemon of a new member, and returns when it answers. Without the packaged unit, tells how to start it.
pub fn start(path: &Path) -> Result<(), Failed> {
    if !is_packaged(path) {
        exit::say(&format!(
            "hint: `dunlin node --config {}` runs its daemon",
            path.display()
        ));
        return Ok(());
    }
    let config = NodeConfig::load(path).map_err(|error| Failed::new(FAILED, error.to_string()))?;
    systemctl(&["enable", "--now", "dunlin"])?;
    let before = restarts();
    let has_failed = || systemctl(&["is-failed", "dunlin"]).is_ok() || restarts() >= before + FAILED_STARTS;
    await_answer(&config.state_dir.join("control.sock"), ANSWER_WITHIN, has_failed).map_err(|why| {
        let message = format!(
            "{} is a member, but its daemon {why}\nhint: {SEE_JOURNAL}; `systemctl restart dunlin` starts it again",
            config.name
        );
        Failed::new(UNREACHABLE, message)
    })
}

/// Keeps the daemon from starting with the machine.
pub fn disable(path: &Path) -> Result<(), Failed> {
    match is_packaged(path) {
        true => systemctl(&["disable", "dunlin"]),
        false => Ok(()),
    }
}

/// Waits until a daemon answers on its control socket. The error completes the sentence "the daemon …".
fn await_answer(socket: &Path, within: Duration, mut has_failed: impl FnMut() -> bool) -> Result<(), String> {
    let deadline = Instant::now() + within;
    let ask = || {
        let mut daemon = Connection::open(socket)?;
        daemon.set_timeout(deadline.saturating_duration_since(Instant::now()).max(LOOK_EVERY))?;
        daemon.ask(&Request::Status)
    };
    // Any answer counts: a witness refuses this request.
    while ask().is_err() {
        if has_failed() {
            return Err("has failed".into());
        }
        if Instant::now() >= deadline {
            return Err(format!("has not answered within {} s", within.as_secs()));
        }
        std::thread::sleep(LOOK_EVERY);
    }
    Ok(())
}

/// Whether the packaged unit runs this configuration.
fn is_packaged(config: &Path) -> bool {
    let has_unit = ["/lib/systemd/system", "/etc/systemd/system"]
        .iter()
        .any(|dir| Path::new(dir).join("dunlin.service").exists());
    config == Path::new(CONFIG) && Path::new("/run/systemd/system").exists() && has_unit
}

/// How often systemd has started the daemon again.
fn restarts() -> u64 {
    let shown = Command::new("systemctl")
        .args(["show", "--value", "--property=NRestarts", "dunlin"])
        .output();
    shown.map_or(0, |it| String::from_utf8_lossy(&it.stdout).trim().parse().unwrap_or(0))
}

fn systemctl(arguments: &[&str]) -> Result<(), Failed> {
    let why = match Command::new("systemctl").arg("--quiet").args(arguments).status() {
        Ok(status) if status.success() => return Ok(()),
        Ok(status) => format!(
            "systemctl {} ended with {status}\nhint: {SEE_JOURNAL}",
            arguments.join(" ")
        ),
        Err(error) => format!("systemctl: {error}"),
    };
    Err(Failed::new(FAILED, why))
}

#[cfg(test)]
mod tests {
    use super::*;
    use dunlin_proto::control::Reply;
    use dunlin_proto::frame;
    use std::os::unix::net::UnixListener;

    #[test]
    fn a_daemon_that_starts_late_is_waited_for() {
        let socket = std::env::temp_dir().join(format!("dunlin-late-{}.sock", std::process::id()));
        let mut daemon = None;
        // The daemon starts only after it was missed once.
        let start = || {
            let listener = UnixListener::bind(&socket).unwrap();
            daemon = Some(std::thread::spawn(move || {
                let (mut stream, _) = listener.accept().unwrap();
                let request: Request = frame::read(&mut stream).unwrap();
                frame::write(&mut stream, &Reply::Done).unwrap();
                request
            }));
            false
        };
        assert_eq!(await_answer(&socket, ANSWER_WITHIN, start), Ok(()));
        assert!(matches!(daemon.unwrap().join().unwrap(), Request::Status));
        std::fs::remove_file(socket).unwrap();
    }

    #[test]
    fn a_daemon_that_fails_or_stays_silent_is_named() {
        let socket = Path::new("/nonexistent/control.sock");
        assert_eq!(await_answer(socket, ANSWER_WITHIN, || true).unwrap_err(), "has failed");
        let silent = await_answer(socket, Duration::ZERO, || false).unwrap_err();
        assert_eq!(silent, "has not answered within 0 s");
    }
}
