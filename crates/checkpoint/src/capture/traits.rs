//! Reads from /proc what a process is apart from its memory and descriptors: its threads, directories, user and limits.

use super::questions::ProcessAnswers;
use super::stop;
use dunlin_process::confinement::rights;
use dunlin_process::error::CaptureError;
use dunlin_process::files::FileRef;
use dunlin_process::image::{ThreadImage, Traits};
use dunlin_process::namespaces;
use dunlin_process::obstacle::obstacle;
use dunlin_process::surroundings::Surroundings;
use dunlin_proto::control::Obstacle;
use dunlin_proto::ids::Pid;
use dunlin_sys::inspect;
use dunlin_sys::procfs::status::Status;
use dunlin_sys::procfs::{ProcDir, limits};
use std::collections::BTreeMap;
use std::io;

/// The value for a process without a filter of its own. See core(5).
const DEFAULT_CORE_FILTER: u32 = 0x33;

/// Also returns whether a thread has rights of its own.
pub(super) fn read_tids(
    pid: Pid,
    host: i32,
    dir: &ProcDir,
    leader: &Status,
    obstacles: &mut Vec<Obstacle>,
) -> Result<(BTreeMap<i32, Pid>, bool), CaptureError> {
    let (mut tids, mut are_unequal) = (BTreeMap::new(), false);
    let of_process = namespaces::of(dir)?;
    for tid in dir.threads()? {
        let thread = ProcDir::thread(host, tid);
        // A thread that has ended meanwhile is left out.
        let Ok(status) = thread.status() else { continue };
        let number = status.nest_pid();
        obstacles.extend(stop::disturbed(pid, number, (host, tid)));
        if tid != host {
            let what = format_args!("thread {number}");
            // If the thread ends now, reading its namespaces fails, and it is no obstacle.
            let own = namespaces::of_thread(pid, what, &thread, &of_process);
            obstacles.extend(own.unwrap_or_default());
            match rights::of_its_own(&status, leader) {
                Ok(own) => are_unequal |= own.is_some(),
                Err(why) => obstacles.push(obstacle(pid, "thread", what, why, "keep the process on this node")),
            }
            for (what, words) in [
                (inspect::Sharing::Files, "a descriptor table of its own"),
                (inspect::Sharing::FileSystem, "a working directory of its own"),
            ] {
                if !inspect::shares((host, tid), what).unwrap_or(true) {
                    obstacles.push(obstacle(
                        pid,
                        "thread",
                        format_args!("thread {number}"),
                        format!("it has {words} (unshare)"),
                        "such a thread cannot be moved yet; keep the process on this node",
                    ));
                }
            }
        }
        tids.insert(tid, Pid(number));
    }
    Ok((tids, are_unequal))
}

/// The traits that have files of their own in /proc.
pub(super) struct Tunables {
    personality: u32,
    limits: Vec<(u64, u64)>,
    oom_score_adj: i32,
    core_filter: u32,
    autogroup_nice: Option<i32>,
    login_uid: Option<u32>,
}

impl Tunables {
    pub(super) fn read(dir: &ProcDir) -> io::Result<Tunables> {
        Ok(Tunables {
            personality: u32::from_str_radix(dir.text("personality")?.trim(), 16).unwrap_or(0),
            limits: limits::parse(&dir.text("limits")?)?,
            oom_score_adj: dir.text("oom_score_adj")?.trim().parse().unwrap_or(0),
            core_filter: u32::from_str_radix(dir.text("coredump_filter")?.trim(), 16).unwrap_or(DEFAULT_CORE_FILTER),
            autogroup_nice: dir.autogroup_nice(),
            login_uid: dir.login_uid(),
        })
    }
}

pub(super) fn read_traits(
    pid: Pid,
    dir: &ProcDir,
    status: &Status,
    (answers, tunables): (&ProcessAnswers, Tunables),
    planned: Option<&Traits>,
    around: &Surroundings<'_>,
    obstacles: &mut Vec<Obstacle>,
) -> Result<Traits, CaptureError> {
    let mut directory = |name: &str, what: &str| -> Result<FileRef, CaptureError> {
        let directory = around.directory(&dir.path(name))?;
        if directory.path.ends_with(b" (deleted)") && directory.served.is_none() && !directory.is_deleted_directory() {
            obstacles.push(obstacle(
                pid,
                "file",
                String::from_utf8_lossy(&directory.path),
                format!("the process's {what} was deleted"),
                "let the program change to another directory",
            ));
        }
        if around.files.is_outside_sandbox(&directory, &dir.path(name))
            || name == "root" && around.files.has_lost_root(dir)?
        {
            let why = format!("the process's {what} is outside its mount namespace");
            obstacles.push(obstacle(
                pid,
                "file",
                directory.as_path().display(),
                why,
                "let the program change to another directory",
            ));
        }
        Ok(directory)
    };
    Ok(Traits {
        cwd: directory("cwd", "working directory")?,
        root: directory("root", "root directory")?,
        umask: status.umask,
        personality: tunables.personality,
        uids: status.uids,
        gids: status.gids,
        groups: status.groups.clone(),
        capabilities: status.capabilities,
        securebits: answers.securebits,
        no_new_privs: status.no_new_privs,
        dumpable: answers.dumpable,
        subreaper: answers.subreaper,
        thp_disable: answers.thp_disable,
        limits: tunables.limits,
        oom_score_adj: tunables.oom_score_adj,
        core_filter: tunables.core_filter,
        autogroup_nice: tunables.autogroup_nice,
        login_uid: tunables.login_uid,
        settings: answers.settings.clone(),
        protection_keys: answers.protection_keys,
        namespaces: around.carried_namespaces(pid, dir, planned.map_or(&[], |it| &it.namespaces), obstacles)?,
        users: around.user_namespaces(dir)?,
        clock_owners: around.clock_owners(dir)?,
        for_children: around.for_children(dir)?,
        profile: dunlin_process::labels::container_profile(dir)?,
    })
}

pub(super) fn placeholder(tid: Pid) -> ThreadImage {
    ThreadImage {
        tid,
        comm: Vec::new(),
        registers: Vec::new(),
        xstate: Vec::new(),
        mask: 0,
        pending: Vec::new(),
        alt_stack: [0; 3],
        robust_list: [0; 2],
        clear_tid: 0,
        rseq: None,
        sleep: None,
        schedule: [0; 4],
        affinity: None,
        io_priority: 0,
        timer_slack_ns: 0,
        parent_death_signal: 0,
        settings: Vec::new(),
        rights: None,
        reservation: None,
        utilization: None,
        dispatch: None,
    }
}
