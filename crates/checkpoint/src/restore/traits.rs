//! Restores credentials, resource limits, directories, personality and seccomp filters.
//!
//! Privileges are needed for the other steps, so they are given up last. Afterwards, the process has exactly the
//! privileges of the captured one. Anything else is an error.

mod access;
mod attributes;
pub(super) mod changed;
mod credentials;
pub(super) mod thread;
mod users;

use crate::restore::Blank;
use credentials::{add_credentials, add_inner_credentials, add_outer_credentials};
use dunlin_process::confinement::tasks::RLIMIT_NPROC;
use dunlin_process::descriptors::Kit;
use dunlin_process::descriptors::file::missing;
use dunlin_process::error::{During, RestoreError};
use dunlin_process::image::Traits;
use dunlin_process::obstacle::obstacle;
use dunlin_process::tracee::install::Wanted;
use dunlin_sys::nr;
use dunlin_sys::procfs::{ProcDir, limits};
use dunlin_sys::script::Script;
use std::os::fd::OwnedFd;

const KEYCTL_JOIN_SESSION_KEYRING: u64 = 1;
const PR_SET_DUMPABLE: u64 = 4;
const PR_GET_SECUREBITS: u64 = 27;
const PR_SET_CHILD_SUBREAPER: u64 = 36;
const PR_SET_NO_NEW_PRIVS: u64 = 38;
const PR_SET_THP_DISABLE: u64 = 41;

/// Restores everything, with the credentials last. The blank must have only one thread, because later threads inherit
/// the credentials.
pub fn set(blank: &Blank, traits: &Traits, seccomp: &[Vec<u8>], kit: &mut Kit<'_>) -> Result<(), RestoreError> {
    attributes::set_login(blank, traits.login_uid, kit)?;
    attributes::set_profile(blank, traits.profile.as_deref(), kit)?;
    set_directories(blank, traits, kit)?;
    // The child of a blank has inherited its user namespace.
    let is_inside = !traits.users.is_empty() && blank.tracee.has_own_users();
    let users = match is_inside {
        true => Vec::new(),
        false => users::lend_all(blank, traits, kit)?,
    };
    // Filters come before the credentials: without no_new_privs they need CAP_SYS_ADMIN. They are suspended for now.
    let mut script = Script::new(&blank.tracee.foothold.arena);
    if traits.no_new_privs {
        script.call("prctl", nr::PRCTL, &[PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0]);
    }
    add_filters(blank, &mut script, seccomp, kit)?;
    blank.tracee.run(blank.tracee.host, script, "setting seccomp filters")?;
    let mut script = Script::new(&blank.tracee.foothold.arena);
    add_free_traits(&mut script, traits);
    // Limits come before the credentials, because they can only be lowered afterwards.
    let limits = limits_meanwhile(blank, traits)?;
    add_limits(blank, &mut script, &limits)?;
    let permitted = ProcDir::process(blank.tracee.host)
        .status()
        .during(blank.tracee.pid, "reading its status")?
        .capabilities[1];
    if users.is_empty() {
        add_inner_credentials(&mut script, traits, permitted);
    } else {
        add_outer_credentials(&mut script, traits, permitted);
        blank.tracee.run(blank.tracee.host, script, "setting its IDs")?;
        users::enter_all(blank, traits, &users, kit)?;
        script = Script::new(&blank.tracee.foothold.arena);
        add_credentials(&mut script, traits, u64::MAX);
    }
    blank.tracee.run(blank.tracee.host, script, "setting credentials")?;
    verify_limits(blank, &limits)?;
    let mut script = Script::new(&blank.tracee.foothold.arena);
    // A change of credentials resets this. The value 2 cannot be set, but a set-user-ID program has it anyway.
    if traits.dumpable <= 1 {
        script.call(
            "prctl",
            nr::PRCTL,
            &[PR_SET_DUMPABLE, u64::from(traits.dumpable), 0, 0, 0],
        );
    }
    // The task may share the session keyring of all surrogates. A process with keys in its own was refused.
    script.attempt("keyctl", nr::KEYCTL, &[KEYCTL_JOIN_SESSION_KEYRING, 0]);
    let secure = script.attempt("prctl", nr::PRCTL, &[PR_GET_SECUREBITS, 0, 0, 0, 0]);
    let answers = script
        .run(&blank.tracee.leader)
        .during(blank.tracee.pid, "setting privileges")?;
    let secure = answers.of(secure);
    if secure >= 0 && secure != i64::from(traits.securebits) {
        return Err(RestoreError::Obstacles(vec![obstacle(
            blank.tracee.pid,
            "permission",
            format_args!("process {}", blank.tracee.pid),
            format!("its secure bits are {secure:#x}, not {:#x}", traits.securebits),
            "give the destination's daemon the capabilities that the process has",
        )]));
    }
    set_from_outside(blank, traits)?;
    verify(blank, blank.tracee.host, traits)
}

/// Sets what can be written in /proc.
fn set_from_outside(blank: &Blank, traits: &Traits) -> Result<(), RestoreError> {
    let dir = ProcDir::process(blank.tracee.host);
    // This may fail: to lower the value needs CAP_SYS_RESOURCE.
    let _ = std::fs::write(dir.path("oom_score_adj"), traits.oom_score_adj.to_string());
    std::fs::write(dir.path("coredump_filter"), format!("{:#x}", traits.core_filter))
        .during(blank.tracee.pid, "setting what its core dumps hold")?;
    if let Some(nice) = traits.autogroup_nice
        && dir.autogroup_nice().is_some_and(|now| now != nice)
    {
        std::fs::write(dir.path("autogroup"), nice.to_string())
            .during(blank.tracee.pid, "setting its autogroup's nice value")?;
    }
    Ok(())
}

/// Adds the calls for what may be set at any time, before the credentials and after them.
fn add_free_traits(script: &mut Script<'_>, traits: &Traits) {
    script.call("umask", nr::UMASK, &[u64::from(traits.umask)]);
    script.call("personality", nr::PERSONALITY, &[u64::from(traits.personality)]);
    script.call(
        "prctl",
        nr::PRCTL,
        &[PR_SET_CHILD_SUBREAPER, u64::from(traits.subreaper), 0, 0, 0],
    );
    script.call(
        "prctl",
        nr::PRCTL,
        &[PR_SET_THP_DISABLE, u64::from(traits.thp_disable), 0, 0, 0],
    );
}

fn set_directories(blank: &Blank, traits: &Traits, kit: &Kit<'_>) -> Result<(), RestoreError> {
    let (pid, dir, rights) = (blank.tracee.pid, ProcDir::process(blank.tracee.host), traits.rights());
    // A surrogate can have the root directory of its maker.
    let has_other = dir.link("root").is_ok_and(|it| it.parent().is_some());
    let root = (traits.root.path != b"/" || has_other).then_some((&traits.root, "root"));
    for (directory, place) in root.into_iter().chain([(&traits.cwd, "cwd")]) {
        let enter = || kit.files.enter(directory, &rights);
        let fd = kit.common.deleted_directories.share_or(directory, enter);
        let fd = fd.map_err(|error| RestoreError::Obstacles(vec![missing(pid, directory, &error)]))?;
        // A former surrogate of the process is already in the directory, and may lack the permission to enter it again.
        let (wanted, has) = (rustix::fs::fstat(&fd), rustix::fs::stat(dir.path(place)));
        let (wanted, has) = (
            wanted.during(pid, "looking at a directory")?,
            has.during(pid, "looking at a directory")?,
        );
        // Two mounts of a sandbox or of a volume can show one directory.
        if (wanted.st_dev, wanted.st_ino) == (has.st_dev, has.st_ino)
            && !directory.is_copied()
            && (kit.files.sandbox().is_none() || directory.path == b"/")
        {
            continue;
        }
        let number = lend(blank, fd, kit)?;
        blank.run_with_access(directory, "entering directories", |script| {
            script.call("fchdir", nr::FCHDIR, &[number]);
            if place == "root" {
                let here = script.text(b".");
                script.call("chroot", nr::CHROOT, &[here.address]);
            }
            script.call("close", nr::CLOSE, &[number]);
        })?;
    }
    Ok(())
}

/// Installs a descriptor above all others, and returns its number.
fn lend(blank: &Blank, fd: OwnedFd, kit: &Kit<'_>) -> Result<u64, RestoreError> {
    let all = ProcDir::process(blank.tracee.host)
        .numbers("fd")
        .during(blank.tracee.pid, "reading descriptors")?;
    let number = all.last().map_or(3, |last| last + 1);
    kit.install(
        &blank.tracee,
        vec![Wanted {
            fd: fd.into(),
            number,
            close_on_exec: true,
        }],
    )
    .map(|()| number as u64)
}

/// The limits of a blank until it has all its tasks. A tight RLIMIT_NPROC would forbid them, and a change of user under it
/// would make the kernel fail the next execve(2).
fn limits_meanwhile(blank: &Blank, traits: &Traits) -> Result<Vec<(u64, u64)>, RestoreError> {
    let mut limits = traits.limits.clone();
    if blank.is_limited_last
        && let Some(limit) = limits.get_mut(RLIMIT_NPROC)
        && let Some((_, hard)) = limits_of(blank)?.get(RLIMIT_NPROC)
    {
        let most = limit.1.max(*hard);
        *limit = (most, most);
    }
    Ok(limits)
}

/// Sets the RLIMIT_NPROC that [`limits_meanwhile`] has left out.
pub fn limit_tasks(blank: &Blank, traits: &Traits) -> Result<(), RestoreError> {
    if !blank.is_limited_last {
        return Ok(());
    }
    let mut script = Script::new(&blank.tracee.foothold.arena);
    add_limits(blank, &mut script, &traits.limits)?;
    blank.tracee.run(blank.tracee.host, script, "limiting its tasks")?;
    verify_limits(blank, &traits.limits)
}

/// The process sets its limits itself. To set those of another process, prlimit(2) needs CAP_SYS_RESOURCE.
fn add_limits(blank: &Blank, script: &mut Script<'_>, limits: &[(u64, u64)]) -> Result<(), RestoreError> {
    let now = limits_of(blank)?;
    for (resource, (limit, _)) in (0u64..).zip(limits.iter().zip(&now)).filter(|(_, (a, b))| a != b) {
        let words = script.bytes(&[limit.0, limit.1].map(u64::to_le_bytes).concat());
        script.attempt("prlimit", nr::PRLIMIT64, &[0, resource, words.address, 0]);
    }
    Ok(())
}

fn verify_limits(blank: &Blank, limits: &[(u64, u64)]) -> Result<(), RestoreError> {
    let now = limits_of(blank)?;
    let wrong = (0u64..)
        .zip(limits.iter().zip(&now))
        .filter(|(_, (wanted, has))| wanted != has)
        .map(|(resource, (wanted, has))| {
            obstacle(
                blank.tracee.pid,
                "permission",
                format_args!("resource limit {resource}"),
                format!(
                    "it cannot be set to {}:{} on the destination, where it is {}:{}",
                    wanted.0, wanted.1, has.0, has.1
                ),
                "give the daemon CAP_SYS_RESOURCE, or start it with higher limits",
            )
        })
        .collect::<Vec<_>>();
    if wrong.is_empty() {
        Ok(())
    } else {
        Err(RestoreError::Obstacles(wrong))
    }
}

fn limits_of(blank: &Blank) -> Result<Vec<(u64, u64)>, RestoreError> {
    let text = ProcDir::process(blank.tracee.host)
        .text("limits")
        .during(blank.tracee.pid, "reading limits")?;
    limits::parse(&text).during(blank.tracee.pid, "reading limits")
}

/// Installs the program's own seccomp filters. A former surrogate of the process already has some of them.
fn add_filters(blank: &Blank, script: &mut Script<'_>, seccomp: &[Vec<u8>], kit: &Kit<'_>) -> Result<(), RestoreError> {
    const SECCOMP_SET_MODE_FILTER: u64 = 1;
    let status = ProcDir::process(blank.tracee.host)
        .status()
        .during(blank.tracee.pid, "reading its status")?;
    let has = (status.seccomp_filters.unwrap_or(0) as usize).saturating_sub(kit.nest_filters);
    // A surrogate has the filters that its maker had then. The process may have been forked earlier.
    for index in 0..has {
        let pid = blank.tracee.pid;
        let filter = blank
            .tracee
            .leader
            .seccomp_filter(kit.nest_filters + index)
            .during(pid, "reading seccomp filters")?;
        if filter.as_ref() != seccomp.get(index) {
            let (why, hint) = (
                "its entry on the destination has a seccomp filter of its parent",
                "move it to a node that has none of its relatives",
            );
            return Err(RestoreError::Obstacles(vec![obstacle(
                pid,
                "permission",
                format_args!("process {pid}"),
                why,
                hint,
            )]));
        }
    }
    for filter in seccomp.iter().skip(has) {
        let code = script.bytes(filter);
        let mut program = ((filter.len() / 8) as u64).to_le_bytes().to_vec();
        program.extend(code.address.to_le_bytes());
        let program = script.bytes(&program);
        script.call("seccomp", nr::SECCOMP, &[SECCOMP_SET_MODE_FILTER, 0, program.address]);
    }
    Ok(())
}

fn verify(blank: &Blank, thread: i32, traits: &Traits) -> Result<(), RestoreError> {
    let status = ProcDir::process(thread)
        .status()
        .during(blank.tracee.pid, "reading its status")?;
    let mut groups = (status.groups.clone(), traits.groups.clone());
    groups.0.sort_unstable();
    groups.1.sort_unstable();
    let wrong = if status.uids != traits.uids || status.gids != traits.gids || groups.0 != groups.1 {
        Some(format!(
            "users {:?}, groups {:?} cannot be given to it (it has {:?}, {:?})",
            traits.uids, traits.gids, status.uids, status.gids
        ))
    } else if status.capabilities != traits.capabilities {
        Some(format!(
            "capabilities {:x?} cannot be given to it (it has {:x?})",
            traits.capabilities, status.capabilities
        ))
    } else if status.no_new_privs != traits.no_new_privs {
        Some("no_new_privs cannot be set".to_owned())
    } else {
        None
    };
    match wrong {
        None => Ok(()),
        Some(why) => Err(RestoreError::Obstacles(vec![obstacle(
            blank.tracee.pid,
            "permission",
            format_args!("process {}", blank.tracee.pid),
            why,
            "give the destination's daemon the capabilities that the process has",
        )])),
    }
}
