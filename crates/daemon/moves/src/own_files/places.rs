//! Which paths follow a run, which do not matter, and which keep it on its node.

use super::messages::path_of;
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::procfs::status::Ids;
use dunlin_sys::stall::unless_stalled;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

/// The files below these directories follow, and those below the homes.
const FOLLOWING: [&str; 3] = ["/tmp", "/run", "/var"];
/// The records of logins belong to the machine, although sshd and tmux write them.
const OF_MACHINE: [&str; 6] = [
    "/run/utmp",
    "/var/log/wtmp",
    "/var/log/btmp",
    "/var/log/lastlog",
    "/var/lib/wtmpdb",
    "/var/log/wtmp.db",
];
/// A volume at one of these would take the files of the whole machine along.
const COMMON: [&str; 9] = [
    "/",
    "/tmp",
    "/run",
    "/run/lock",
    "/var",
    "/var/tmp",
    "/var/log",
    "/var/lib",
    "/etc",
];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Place {
    /// It is in a volume or on a shared file system, or belongs to the machine.
    Elsewhere,
    Follows,
    Stays,
}

#[derive(Debug)]
pub(super) struct Places {
    elsewhere: Vec<PathBuf>,
    homes: BTreeSet<PathBuf>,
}

impl Places {
    /// The homes are those of these processes, by their environments and their users, and that of the run's user.
    pub(super) fn new(elsewhere: Vec<PathBuf>, hosts: &[i32], user: Option<u32>) -> Places {
        let (mut homes, mut users) = (BTreeSet::new(), BTreeSet::from_iter(user));
        for &host in hosts {
            let dir = ProcDir::process(host);
            users.extend(dir.status().map(|it| it.rights(Ids::FileSystem, false).user));
            let environment = unless_stalled(host, move || dir.bytes("environ").unwrap_or_default());
            let mut entries = environment.iter().flat_map(|it| it.split(|byte| *byte == 0));
            homes.extend(entries.find_map(|it| Some(path_of(it.strip_prefix(b"HOME=")?).to_owned())));
        }
        for line in std::fs::read_to_string("/etc/passwd").unwrap_or_default().lines() {
            if let [_, _, uid, _, _, home, ..] = Vec::from_iter(line.split(':'))[..]
                && uid.parse().is_ok_and(|uid| users.contains(&uid))
            {
                homes.insert(home.into());
            }
        }
        homes.retain(|it| it.is_absolute() && it.parent().is_some());
        Places { elsewhere, homes }
    }

    pub(super) fn of(&self, path: &Path) -> Place {
        let is_below = |top: &Path| path.starts_with(top);
        let mut elsewhere = self
            .elsewhere
            .iter()
            .map(PathBuf::as_path)
            .chain(OF_MACHINE.map(Path::new));
        let mut following = self.homes.iter().map(PathBuf::as_path).chain(FOLLOWING.map(Path::new));
        match () {
            () if elsewhere.any(is_below) => Place::Elsewhere,
            () if following.any(is_below) => Place::Follows,
            () => Place::Stays,
        }
    }

    /// Whether a program is able to make this file again. It has to follow only while a process has it open.
    pub(super) fn is_cache(&self, path: &Path) -> bool {
        let mut caches = self
            .homes
            .iter()
            .map(|it| it.join(".cache"))
            .chain(["/var/cache".into()]);
        path.extension().is_some_and(|it| it == "pyc") || caches.any(|top| path.starts_with(top))
    }
}

/// Whether a program does not expect to find this file after a reboot.
pub(super) fn is_transient(path: &Path) -> bool {
    path.extension().is_some_and(|it| it == "pid" || it == "lock")
}

/// Whether the package manager has installed a file. Nodes have different versions of those during an upgrade.
pub(super) fn is_of_package(path: &Path) -> bool {
    path.starts_with("/usr") && !path.starts_with("/usr/local")
}

/// Whether each machine has a version of its own of a file that many programs read, or none.
pub(super) fn is_per_machine(path: &Path) -> bool {
    const IN_ETC: &str = "hostname hosts resolv.conf machine-id mailname fstab localtime timezone ld.so.cache passwd group shadow \
        gshadow debian_version ssl/certs ssl/private/ssl-cert-snakeoil.key mysql/debian.cnf";
    let is_in_etc = |name: &Path| IN_ETC.split(' ').any(|it| name.starts_with(it));
    path.strip_prefix("/etc").is_ok_and(is_in_etc)
        || ["/run", "/var/log", "/var/lib/dbus"]
            .iter()
            .any(|it| path.starts_with(it))
}

/// The directory that a hint names as a volume for a file. Root may paste it into a shell, and a user has chosen the name.
pub(crate) fn volume_for(path: &Path) -> &str {
    let is_plain = |path: &&str| path.chars().all(|c| c.is_alphanumeric() || "/-_.".contains(c));
    let directory = path.parent().and_then(Path::to_str).filter(is_plain);
    directory.filter(|it| !COMMON.contains(it)).unwrap_or("DIR")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_volume_and_the_records_of_logins_are_not_a_runs_own() {
        let places = Places::new(vec!["/var/lib/db".into()], &[], Some(0));
        for (path, place) in [
            ("/var/lib/db/table", Place::Elsewhere),
            ("/var/log/wtmp", Place::Elsewhere),
            ("/var/lib/db2/table", Place::Follows),
            ("/root/.local/diary", Place::Follows),
            ("/tmpfiles/x", Place::Stays),
        ] {
            assert_eq!(places.of(Path::new(path)), place, "{path}");
        }
    }

    #[test]
    fn a_hint_names_only_a_plain_directory_of_the_program() {
        let named = ["/var/log/app/log", "/var/log/log", "/tmp/$(reboot)/x"].map(|it| volume_for(Path::new(it)));
        assert_eq!(named, ["/var/log/app", "DIR", "DIR"]);
    }
}
