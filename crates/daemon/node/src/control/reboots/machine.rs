//! What a turn does to its machine: it runs the operator's command, and reboots.

use dunlin_sys::namespace::in_mounts;
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::spawn::as_roots_job;
use dunlin_tasks::Tasks;
use std::fs::{self, File};
use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::Child;

/// Debian's packages make this file.
const REQUIRED: &str = "/run/reboot-required";
const BOOT_ID: &str = "/proc/sys/kernel/random/boot_id";
/// How much of the command's output a failure quotes, in bytes.
const MOST_QUOTED: u64 = 300;

pub(super) struct Machine<'a>(pub &'a Tasks);

impl Machine<'_> {
    /// The node of a lab has its own files only in its nest. Those outside are the host's.
    fn with_files<T: Send>(&self, work: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
        if !self.0.config.own_files {
            return work();
        }
        in_mounts(
            File::open(ProcDir::process(self.0.nest.init_pid()).path("ns/mnt"))?.as_fd(),
            work,
        )
    }

    pub fn needs_reboot(&self) -> bool {
        self.with_files(|| fs::exists(REQUIRED)).unwrap_or(true)
    }

    /// Has the boot id. A lab's nodes keep theirs, and lose the file instead.
    fn boot_file(&self) -> PathBuf {
        self.0.config.state_dir.join("before-reboot")
    }

    pub fn note_boot(&self) -> io::Result<()> {
        fs::write(self.boot_file(), fs::read(BOOT_ID)?)
    }

    /// Whether the machine has rebooted since [`Machine::note_boot`].
    pub fn has_rebooted(&self) -> bool {
        fs::read(self.boot_file()).ok() != fs::read(BOOT_ID).ok()
    }

    pub fn reboot(&self) -> io::Result<()> {
        if self.0.config.manual_reboot {
            return Ok(());
        }
        let output = as_roots_job("systemctl").arg("reboot").output()?;
        let failed = || {
            io::Error::other(format!(
                "systemctl reboot: {}",
                String::from_utf8_lossy(&output.stderr).trim()
            ))
        };
        output.status.success().then_some(()).ok_or_else(failed)
    }

    /// Has the PID and the start time of the last command.
    fn command_file(&self) -> PathBuf {
        self.0.config.state_dir.join("reboot-command")
    }

    fn log_file(&self) -> PathBuf {
        self.0.config.log_dir.join("reboot.log")
    }

    /// Whether the command of an earlier daemon still runs.
    pub fn runs_command(&self) -> bool {
        let noted = fs::read_to_string(self.command_file()).unwrap_or_default();
        let pid = noted.split(' ').next().and_then(|pid| pid.parse().ok());
        pid.and_then(identity).is_some_and(|present| present == noted)
    }

    /// Its output goes to a file, so that it outlives this daemon unharmed.
    pub fn start_command(&self, script: &str) -> io::Result<Child> {
        let log = File::options()
            .write(true)
            .create(true)
            .truncate(true)
            .mode(0o600)
            .open(self.log_file())?;
        let mut shell = as_roots_job("/bin/sh");
        shell
            .args(["-c", script])
            .process_group(0)
            .stdout(log.try_clone()?)
            .stderr(log);
        shell
            .env("DEBIAN_FRONTEND", "noninteractive")
            .env("DUNLIN_REBOOTING", &self.0.config.name);
        let child = self.with_files(|| shell.spawn())?;
        fs::write(self.command_file(), identity(child.id() as i32).unwrap_or_default())?;
        Ok(child)
    }

    /// The end of that output, and where the rest is.
    pub fn last_words(&self) -> String {
        let read = || {
            let log = File::open(self.log_file())?;
            let length = log.metadata()?.len();
            let mut end = vec![0; length.min(MOST_QUOTED) as usize];
            log.read_exact_at(&mut end, length.saturating_sub(MOST_QUOTED))
                .map(|()| end)
        };
        let end = read().unwrap_or_default();
        let end = String::from_utf8_lossy(&end);
        format!(
            "{:?} ends its output in {}",
            end.trim().lines().last().unwrap_or_default(),
            self.log_file().display()
        )
    }
}

/// `None` if the process has ended.
fn identity(pid: i32) -> Option<String> {
    let stat = ProcDir::process(pid).stat().ok().filter(|stat| stat.state != 'Z')?;
    Some(format!("{pid} {}", stat.start_time))
}
