//! Which paths follow a run, which do not matter, which keep it on its node, and which directories are its own.

use super::messages::path_of;
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::procfs::status::Ids;
use dunlin_sys::stall::unless_stalled;
use std::collections::BTreeSet;
use std::ffi::OsStr;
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
/// The directories that the Filesystem Hierarchy Standard makes for all programs.
const STANDARD: &str = "/ /etc /home /media /mnt /opt /run /run/lock /srv /tmp /usr /usr/bin /usr/lib /usr/sbin /usr/share \
    /usr/local /usr/local/bin /usr/local/etc /usr/local/lib /usr/local/sbin /usr/local/share /var /var/backups /var/cache \
    /var/lib /var/lib/misc /var/local /var/log /var/mail /var/opt /var/spool /var/tmp";
/// Those that all programs of a user share in his home.
const STANDARD_IN_HOME: &str = ".cache .config .gnupg .local .local/bin .local/share .local/state .ssh";
/// Other programs, and the machine itself, fill and empty what is below these.
const OPEN_TREES: [&str; 3] = ["/tmp", "/run", "/var/log"];
/// Has the directory that all programs of a user share while he is logged in.
const OF_LOGINS: &str = "/run/user";
/// The standard gives each program one directory here.
const STATE: &str = "/var/lib";
/// A lock has room for a PID and the name of a machine. `Cargo.lock` is larger.
const MAX_LOCK_BYTES: u64 = 64;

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
    caches: Vec<PathBuf>,
    /// The user of the run, and those of its processes.
    pub(super) users: BTreeSet<u32>,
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
        let caches = homes.iter().map(|home: &PathBuf| home.join(".cache"));
        Places {
            caches: caches.chain(["/var/cache".into()]).collect(),
            elsewhere,
            homes,
            users,
        }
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
        let is_of_python =
            path.extension().is_some_and(|ending| ending == "pyc") || path.iter().any(|name| name == "__pycache__");
        is_of_python || self.caches.iter().any(|top| path.starts_with(top))
    }

    /// Whether the files in a directory follow.
    pub(super) fn is_carried(&self, directory: &Path) -> bool {
        self.of(directory) == Place::Follows
    }

    /// Whether it makes no difference to a program if it finds this closed file, or another, or none.
    pub(super) fn is_void(&self, path: &Path) -> bool {
        self.of(path) == Place::Elsewhere || self.is_cache(path)
    }

    /// The directory that is the run's own, with all below it, because the run has changed something in this one. `None` if this
    /// one is *common*: other programs use it too, so that only the run's own names count. The caller knows of the sticky bit.
    pub(super) fn tree_of<'p>(&self, directory: &'p Path) -> Option<&'p Path> {
        if is_standard(directory) || self.is_void(directory) {
            return None;
        }
        let mut above = directory.ancestors();
        let of_program = above.find(|path| path.parent() == Some(Path::new(STATE)) && !is_standard(path));
        Some(of_program.unwrap_or(directory))
    }
}

/// Whether programs may share a directory without knowing of each other, as all JVMs of a user do.
pub(super) fn is_open_to_others(directory: &Path) -> bool {
    is_home(directory) || OPEN_TREES.iter().any(|top| directory.starts_with(top))
}

pub(super) fn is_home(directory: &Path) -> bool {
    directory == Path::new("/root") || directory.parent() == Some(Path::new("/home"))
}

/// Whether a name is directly in a home, and is no setting of some program. Those begin with a dot.
pub(super) fn is_document(path: &Path) -> bool {
    let is_visible = |name: &OsStr| !name.as_encoded_bytes().starts_with(b".");
    path.parent().is_some_and(is_home) && path.file_name().is_some_and(is_visible)
}

/// Whether a file of this size only tells that a process runs.
pub(super) fn is_lock(path: &Path, size: u64) -> bool {
    size <= MAX_LOCK_BYTES
        && path
            .extension()
            .is_some_and(|ending| ending == "pid" || ending == "lock")
}

fn is_standard(directory: &Path) -> bool {
    let home = directory.ancestors().find(|above| is_home(above));
    let is_among = |list: &str, path: &Path| list.split_ascii_whitespace().any(|listed| path == Path::new(listed));
    match home.and_then(|home| directory.strip_prefix(home).ok()) {
        Some(below) => below.as_os_str().is_empty() || is_among(STANDARD_IN_HOME, below),
        None => is_among(STANDARD, directory) || directory.parent() == Some(Path::new(OF_LOGINS)),
    }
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

/// How a hint names a directory as a volume. One that is standard would take the files of the whole machine along. Root may paste
/// the name into a shell, and a user has chosen it.
pub(super) fn as_volume(directory: &Path) -> &str {
    let is_plain = |path: &&str| !path.is_empty() && path.chars().all(|c| c.is_alphanumeric() || "/-_.".contains(c));
    let name = directory.to_str().filter(is_plain);
    name.filter(|_| !is_standard(directory)).unwrap_or("DIR")
}

/// The same for the directory of a file.
pub(super) fn volume_for(path: &Path) -> &str {
    path.parent().map_or("DIR", as_volume)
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
    fn a_directory_is_the_runs_own_unless_all_programs_use_it() {
        let places = Places::new(vec!["/srv/volume".into()], &[], Some(0));
        for (directory, tree) in [
            ("/data", Some("/data")),
            ("/var/spool/jobs", Some("/var/spool/jobs")),
            ("/var/lib/store/2027/01", Some("/var/lib/store")),
            ("/home/ann/.local/share/app", Some("/home/ann/.local/share/app")),
            ("/tmp/job", Some("/tmp/job")),
            ("/tmp", None),
            ("/var/lib", None),
            ("/var/log/nginx", Some("/var/log/nginx")),
            ("/run/user/1000", None),
            ("/home/ann", None),
            ("/root/.ssh", None),
            ("/root/.cache/pip", None),
            ("/srv/app/__pycache__", None),
            ("/srv/volume/sub", None),
        ] {
            assert_eq!(places.tree_of(Path::new(directory)), tree.map(Path::new), "{directory}");
        }
    }

    #[test]
    fn a_hint_names_only_a_plain_directory_of_the_program() {
        let named = ["/var/log/app/log", "/var/log/log", "/tmp/$(reboot)/x"].map(|it| volume_for(Path::new(it)));
        assert_eq!(named, ["/var/log/app", "DIR", "DIR"]);
    }
}
