//! Reads the labels by which AppArmor, SELinux and Smack confine a thread. See proc_pid_attr(5).
//!
//! A restored process gets the labels of the destination's nest. A thread with others does not move: the surrogate and the
//! keeper that stay behind would have to run under its profile, and only [those of containers](container_profile) allow that.

use crate::obstacle::obstacle;
use dunlin_proto::containers::PROFILE;
use dunlin_proto::control::Obstacle;
use dunlin_proto::ids::Pid;
use dunlin_sys::peergroups::peer_label;
use dunlin_sys::procfs::ProcDir;
use std::fmt::Display;
use std::io;
use std::os::fd::BorrowedFd;
use std::os::unix::net::UnixStream;
use std::sync::OnceLock;

/// The file in /proc that has a label, and what users call it.
type Attribute = (&'static str, &'static str);

const APPARMOR: &[Attribute] = &[
    ("attr/apparmor/current", "the AppArmor profile"),
    ("attr/apparmor/exec", "for its next program the AppArmor profile"),
];
const SMACK: &[Attribute] = &[("attr/smack/current", "the Smack label")];
/// SELinux has no directory of its own. These files belong to the first module that has labels.
const SELINUX: &[Attribute] = &[
    ("attr/current", "the SELinux context"),
    ("attr/exec", "for its next program the SELinux context"),
    ("attr/fscreate", "for new files the SELinux context"),
    ("attr/keycreate", "for new keys the SELinux context"),
    ("attr/sockcreate", "for new sockets the SELinux context"),
];

/// The attributes of the modules that this kernel runs. They are chosen at the boot.
fn attributes() -> &'static [Attribute] {
    static ACTIVE: OnceLock<Vec<Attribute>> = OnceLock::new();
    ACTIVE.get_or_init(|| {
        let own = |module: &[Attribute]| ProcDir::own().bytes(module[0].0).ok();
        let mut active: Vec<&[Attribute]> = [APPARMOR, SMACK].into();
        active.retain(|module| own(module).is_some());
        if own(SELINUX).is_some() && active.iter().all(|module| own(module) != own(SELINUX)) {
            active.push(SELINUX);
        }
        active.concat()
    })
}

/// The labels that confine a task, in words. Empty for one that is unconfined, or has the profile of a container.
pub fn of(dir: &ProcDir) -> io::Result<Vec<String>> {
    let mut labels = Vec::new();
    for (file, words) in attributes() {
        let bytes = match dir.bytes(file) {
            // AppArmor's answer for a label that is not set.
            Err(error) if error.kind() == io::ErrorKind::InvalidInput && !file.ends_with("current") => continue,
            bytes => bytes?,
        };
        let label = String::from_utf8_lossy(&bytes);
        let label = label.trim_end_matches(['\0', '\n']);
        // A label for the next program may also be the way out of a profile.
        if !(label.is_empty() || file.ends_with("current") && (is_unconfined(label) || of_container(label).is_some())) {
            labels.push(format!("{words} {}", label.escape_debug()));
        }
    }
    Ok(labels)
}

/// The AppArmor profile of a task, if it is the one that dunlin or podman gives to containers.
pub fn container_profile(dir: &ProcDir) -> io::Result<Option<String>> {
    let label = attributes()
        .contains(&APPARMOR[0])
        .then(|| dir.bytes(APPARMOR[0].0))
        .transpose()?;
    Ok(label.and_then(|it| of_container(str::from_utf8(&it).ok()?.trim_end()).map(String::from)))
}

fn of_container(label: &str) -> Option<&str> {
    let is_version = |text: &str| {
        text.bytes()
            .all(|it| it.is_ascii_digit() || it.is_ascii_lowercase() || b".-".contains(&it))
    };
    label
        .strip_suffix(" (enforce)")
        .filter(|name| *name == PROFILE || name.strip_prefix("containers-default-").is_some_and(is_version))
}

/// Whether a module gives this label to tasks that it does not restrict.
pub fn is_unconfined(label: &str) -> bool {
    // `kernel` is SELinux without a policy, and `_` is Smack's default. AppArmor ends each profile with its mode.
    let selinux_type = label.split(':').nth(2).filter(|_| !label.ends_with(')'));
    matches!(label, "unconfined" | "kernel" | "_")
        // Such a profile only gives its program a name. Debian has some for servers.
        || label.ends_with(" (unconfined)")
        || matches!(selinux_type, Some("unconfined_t" | "unconfined_service_t"))
}

/// Whether a task would escape its label if this process acted for it. A task that cannot be read counts as one.
pub fn is_confined(dir: &ProcDir) -> bool {
    present().any(|file| dir.bytes(file).map_or(true, |label| confines(&label)))
}

/// Whether a server could take the task for more than it is, if this process made a connection for it.
pub fn would_hide_caller(dir: &ProcDir) -> bool {
    is_confined(dir) || shows_peers() && !matches!(container_profile(dir), Ok(None))
}

/// Whether the kernel answers SO_PEERSEC. AppArmor does that only with its mediation of unix sockets.
fn shows_peers() -> bool {
    static SHOWS: OnceLock<bool> = OnceLock::new();
    let label = || peer_label(UnixStream::pair()?.0);
    *SHOWS.get_or_init(|| !attributes().is_empty() && !label().is_ok_and(|it| it.is_empty()))
}

/// The same for the caller of an accepted unix connection, as an error.
pub fn check_caller(connection: BorrowedFd<'_>) -> io::Result<()> {
    if !attributes().is_empty() && matters_to_server(&peer_label(connection)?) {
        return Err(io::Error::other(
            "its security label cannot reach another node; hint: run caller and server on one node",
        ));
    }
    Ok(())
}

/// The profile of a container allows unix sockets, but a server may grant a container less than others.
fn matters_to_server(label: &[u8]) -> bool {
    confines(label) || of_container(&text(label)).is_some()
}

fn text(label: &[u8]) -> String {
    String::from_utf8_lossy(label).trim_end_matches(['\0', '\n']).to_owned()
}

/// The files with the labels that are in force.
fn present() -> impl Iterator<Item = &'static str> {
    attributes().iter().map(|it| it.0).filter(|it| it.ends_with("current"))
}

fn confines(label: &[u8]) -> bool {
    let label = text(label);
    // AppArmor forbids nothing in this mode, and the profile of a container allows unix sockets.
    let is_lenient = label.ends_with(" (complain)") || of_container(&label).is_some();
    let is_own = |file: &str| ProcDir::own().bytes(file).is_ok_and(|own| text(&own) == label);
    !(label.is_empty() || is_lenient || is_unconfined(&label) || present().any(is_own))
}

/// Reports the first thread of a process whose labels are not those of the nest. `threads` has TIDs on this machine.
pub(crate) fn of_their_own(
    pid: Pid,
    host: i32,
    threads: impl IntoIterator<Item = i32>,
    nest: &[String],
) -> io::Result<Option<Obstacle>> {
    for tid in threads.into_iter().take_while(|_| !attributes().is_empty()) {
        let dir = ProcDir::thread(host, tid);
        let (mut labels, profile) = match of(&dir).and_then(|labels| Ok((labels, container_profile(&dir)?))) {
            Err(_) if dir.is_exiting() || dir.status().is_err() => continue,
            labels => labels?,
        };
        if tid != host && profile != container_profile(&ProcDir::process(host))? {
            labels.push("another AppArmor profile than its process".into());
        }
        if labels != nest {
            let number = dir.status()?.nest_pid();
            let what = if tid == host { "process" } else { "thread" };
            return Ok(Some(obstacle(
                pid,
                "permission",
                format_args!("{what} {number}"),
                format!("it has {}, which a move cannot carry", in_words(&labels)),
                "keep the process on this node, or run it without a profile of its own",
            )));
        }
    }
    Ok(None)
}

/// Reports that a process would have other labels on the destination.
pub fn changed(pid: Pid, what: impl Display, has: &[String], gets: &[String]) -> Option<Obstacle> {
    (has != gets).then(|| {
        obstacle(
            pid,
            "permission",
            what,
            format!(
                "it has {}, and would have {} on the destination",
                in_words(has),
                in_words(gets)
            ),
            "load the same policy on both nodes, and start the program again",
        )
    })
}

fn in_words(labels: &[String]) -> String {
    match labels {
        [] => "no security label".into(),
        labels => labels.join(" and "),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_enforced_label_keeps_the_daemon_from_acting_for_a_task() {
        for label in [
            "/usr/bin/man (enforce)\n",
            "a//&b (mixed)",
            "system_u:system_r:httpd_t:s0\0",
        ] {
            assert!(confines(label.as_bytes()), "{label}");
        }
        for label in ["", "unconfined\n", "kernel\0", "crun (unconfined)\n", "ping (complain)"] {
            assert!(!confines(label.as_bytes()), "{label}");
        }
        assert!(!is_confined(&ProcDir::own()));
    }

    #[test]
    fn no_server_sees_the_daemon_in_place_of_a_container() {
        let label = format!("{PROFILE} (enforce)\0");
        assert!(matters_to_server(label.as_bytes()) && !confines(label.as_bytes()));
        assert!(!matters_to_server(b"") && !matters_to_server(b"unconfined\0"));
        assert!(!would_hide_caller(&ProcDir::own()));
    }

    #[test]
    fn only_the_plain_enforced_profile_of_a_container_is_carried() {
        for name in [PROFILE, "containers-default-0.50.1"] {
            assert_eq!(of_container(&format!("{name} (enforce)")), Some(name));
            for rest in [" (complain)", "//hat (enforce)", "//&other (enforce)"] {
                assert_eq!(of_container(&format!("{name}{rest}")), None);
            }
        }
    }
}
