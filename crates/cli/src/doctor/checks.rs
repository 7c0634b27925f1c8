//! The list of checks, in the order in which problems should be solved.

mod capabilities;
mod features;
mod network;

use super::{Row, Status};
use dunlin_lab::cgroup;
use dunlin_sys::Errno;
use dunlin_sys::probe;
use std::fs;
use std::process::Command;

/// A feature that dunlin uses, and the texts about it.
struct Need {
    name: &'static str,
    status_if_missing: Status,
    purpose: &'static str,
    consequence: &'static str,
    hint: &'static str,
}

impl Need {
    /// The result for a check. `found` is `Err` if the feature is missing.
    fn row(&self, found: Result<String, String>) -> Row {
        let missing = found.is_err();
        Row {
            name: self.name.into(),
            status: if missing { self.status_if_missing } else { Status::Ok },
            found: found.unwrap_or_else(|found| found),
            purpose: self.purpose,
            consequence: if missing { self.consequence } else { "" },
            hint: if missing { self.hint.into() } else { String::new() },
        }
    }

    /// The result for a check that tried the feature.
    fn tried(&self, attempt: Result<(), Errno>) -> Row {
        self.row(attempt.map(|()| "works".into()).map_err(|e| e.to_string()))
    }
}

/// A feature without which dunlin does not work.
const fn necessary(name: &'static str, purpose: &'static str, consequence: &'static str, hint: &'static str) -> Need {
    Need {
        name,
        status_if_missing: Status::Missing,
        purpose,
        consequence,
        hint,
    }
}

/// A feature without which dunlin works less well.
const fn useful(name: &'static str, purpose: &'static str, consequence: &'static str, hint: &'static str) -> Need {
    Need {
        name,
        status_if_missing: Status::Note,
        purpose,
        consequence,
        hint,
    }
}

/// Runs every check of the machine.
pub fn all() -> Vec<Row> {
    let mut rows = vec![kernel(), machine(), root()];
    rows.extend(capabilities::all());
    rows.extend(features::all());
    rows.extend([fuse(), passthrough(), holders()]);
    rows.extend(surroundings());
    rows.extend(network::all());
    rows
}

fn kernel() -> Row {
    let release = crate::kernel::release();
    let need = necessary(
        "kernel",
        "PAGEMAP_SCAN, asynchronous write protection and poisoned pages came with Linux 6.7",
        "moves cannot track which pages have changed",
        "boot Linux 6.7 or later",
    );
    match crate::kernel::remedy() {
        None => need.row(Ok(release)),
        Some(hint) => Row {
            hint,
            ..need.row(Err(release))
        },
    }
}

fn machine() -> Row {
    let machine = rustix::system::uname().machine().to_string_lossy().into_owned();
    let need = necessary(
        "machine",
        "registers and system calls are those of x86-64",
        "no program can be captured",
        "use an x86-64 machine",
    );
    need.row(if machine == "x86_64" { Ok(machine) } else { Err(machine) })
}

/// Opening the device loads the module.
fn fuse() -> Row {
    let need = useful(
        "FUSE",
        "a program keeps its files on another node",
        "only programs that leave their files (--leave-files, `dunlin drain`) come to this node",
        "modprobe fuse; or a kernel with CONFIG_FUSE_FS, and access to /dev/fuse",
    );
    let opened = std::fs::File::options()
        .read(true)
        .write(true)
        .open(dunlin_files::mount::DEVICE);
    need.row(opened.map(|_| "works".into()).map_err(|e| e.to_string()))
}

fn passthrough() -> Row {
    let need = useful(
        "FUSE passthrough",
        "/dev/shm is one directory for the cluster",
        "the users of a file in /dev/shm cannot be on several nodes",
        "Linux 6.9 or later with CONFIG_FUSE_PASSTHROUGH",
    );
    need.row(
        dunlin_files::shm::service::probe()
            .map(|()| "works".into())
            .map_err(|e| e.to_string()),
    )
}

fn holders() -> Row {
    let need = useful(
        "counts of open files",
        "a move learns from the kernel whether anybody else has a file, pipe or lock",
        "a program does not move with a pipe, an eventfd, a timerfd or a record lock",
        "a kernel with CONFIG_DEBUG_INFO_BTF and CONFIG_BPF_EVENTS, and without lockdown=confidentiality",
    );
    need.row(
        dunlin_sys::holders::prepare()
            .map(|()| "works".into())
            .map_err(|e| e.to_string()),
    )
}

fn root() -> Row {
    let uid = rustix::process::geteuid();
    let need = necessary(
        "root",
        "a daemon makes namespaces and traces programs of all users",
        "the daemon does not start, and the checks below are not about it",
        "run as root: sudo dunlin doctor",
    );
    let found = format!("uid {}", uid.as_raw());
    need.row(if uid.is_root() { Ok(found) } else { Err(found) })
}

fn surroundings() -> Vec<Row> {
    let group = necessary(
        "cgroup2",
        "a nest is killed and frozen as a whole",
        "no lab, and a nest could not be cleared away",
        "mount -t cgroup2 none /sys/fs/cgroup/unified",
    );
    let shm = necessary(
        "/dev/shm",
        "a place for the nest's own POSIX shared memory",
        "programs in a nest have no shm_open",
        "mkdir -p /dev/shm",
    );
    let terminal = necessary(
        "/dev/ptmx",
        "terminals of `dunlin run`",
        "programs get no terminal",
        "mount devpts",
    );
    let ip = useful(
        "ip command",
        "`dunlin lab` joins its nodes with it, and a daemon its nest to the machine",
        "no lab on this machine, and nests without a network",
        "install iproute2",
    );
    let encryption = useful(
        "TLS in the kernel",
        "the memory of programs that move is encrypted by the kernel",
        "the daemon encrypts it, which takes more of the CPUs",
        "modprobe tls, or a kernel with CONFIG_TLS",
    );
    vec![
        encryption.tried(dunlin_sys::socket::offload::probe()),
        group.row(kill_group()),
        shm.row(match fs::metadata("/dev/shm") {
            Ok(m) if m.is_dir() => Ok("there".into()),
            Ok(_) => Err("is no directory".into()),
            Err(e) => Err(e.to_string()),
        }),
        terminal.tried(probe::pseudo_terminal()),
        ip.row(match Command::new("ip").arg("-V").output() {
            Ok(output) if output.status.success() => Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned()),
            Ok(output) => Err(output.status.to_string()),
            Err(e) => Err(e.to_string()),
        }),
    ]
}

/// Creates a control group and checks that it has a `cgroup.kill` file.
fn kill_group() -> Result<String, String> {
    let mount = cgroup::mount().map_err(|_| "not mounted".to_owned())?;
    let group = mount.join(format!("dunlin-doctor-{}", std::process::id()));
    fs::create_dir(&group).map_err(|e| format!("{}: {e}", group.display()))?;
    let kill = fs::write(group.join("cgroup.kill"), "1");
    let _ = fs::remove_dir(&group);
    kill.map(|()| mount.display().to_string())
        .map_err(|e| format!("cgroup.kill: {e}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Tests run on a machine that can be a node: no necessary feature is missing, and each check explains itself.
    #[test]
    fn this_machine_is_fit() {
        let rows = all();
        let missing: Vec<_> = rows.iter().filter(|r| r.status == Status::Missing).collect();
        assert!(missing.is_empty(), "{missing:#?}");
        assert!(
            rows.iter()
                .all(|r| !r.purpose.is_empty() && (r.status == Status::Ok) == r.hint.is_empty())
        );
    }
}
