//! Namespaces that programs in a nest have made.

use super::{Dock, has, said};
use crate::support::commands::{must, start};
use crate::support::{until, until_it_says};
use dunlin_proto::ids::Pid;

/// The process whose command line begins so.
fn find(it: &Dock, command: &str) -> Pid {
    let found = || it.lab.ps().into_iter().find(|row| row.command.starts_with(command));
    until("it runs", || found().is_some());
    found().unwrap().pid
}

#[test]
fn a_container_of_crun_moves_if_its_files_are_in_a_volume() {
    let it = Dock::new("box-crun", "shell");
    // It keeps a deleted file open that had the path of the masked one.
    let config = r#"{"ociVersion": "1.0.0", "root": {"path": "rootfs"},
        "process": {"args": ["/bin/sh", "-c", "mv etc old; mkdir etc; exec 3>etc/group; rm -r etc; mv old etc; trap 'echo $((n += 1)) $$ $(touch /bin/new 2>&1; cat /etc/group)' USR1; echo ready; sleep 1000 & while :; do wait; done"],
                    "cwd": "/", "user": {"uid": 0, "gid": 0}, "env": ["PATH=/bin"]},
        "mounts": [{"destination": "/proc", "type": "proc"}, {"destination": "/dev", "type": "tmpfs"}, {"destination": "/dev/pts", "type": "devpts"}],
        "linux": {"namespaces": [{"type": "pid"}, {"type": "mount"}], "readonlyPaths": ["/bin"], "maskedPaths": ["/etc/group"]}}"#;
    let script = format!(
        "cd /srv/bundle; umoci raw unpack --image {} rootfs; cp {} .
         exec unshare -m sh -c 'umount -q /sys/fs/cgroup/unified; exec crun --cgroup-manager=disabled run -d mine'",
        &it.image[4..],
        it.workshop.file("config.json", config).display()
    );
    let run = start(&it.lab, "n1", &["--volume", "/srv/bundle"], &script);
    until_it_says(&it.lab, run, "ready");
    it.lab.wait(run);
    let first = find(&it, "/bin/sh -c mv");
    for (turn, node) in [(1, "n2"), (2, "n3"), (3, "n1")] {
        must(&it.lab, &["move", &first.to_string(), node]);
        it.lab.kill(first, 10);
        until_it_says(
            &it.lab,
            run,
            &format!("{turn} 1 touch: /bin/new: Read-only file system\n"),
        );
    }
}

#[test]
fn a_pid_namespace_leaves_its_parent_and_other_sandboxes_are_refused() {
    let it = Dock::new("box-others", "shell");
    let run = start(
        &it.lab,
        "n1",
        &[],
        "exec unshare -pf bash -c 'trap \"exit $(($$ + 6))\" USR1; sleep 1000 & echo ready; wait'",
    );
    until_it_says(&it.lab, run, "ready");
    let first = find(&it, "bash -c trap");
    for node in ["n2", "n3", "n2"] {
        must(&it.lab, &["move", &first.to_string(), node]);
    }
    has(
        said(&it.lab.dunlin(&["move", &first.to_string(), "n1"]), 4),
        "relatives there keep the entry",
    );
    it.lab.kill(first, 10);
    said(&it.lab.dunlin(&["wait", &run.to_string()]), 7);
    for (seconds, (line, why)) in (2000..).zip([
        (
            "bwrap --ro-bind / / --dev-bind /dev/fuse /dev/null",
            "it shows devices of this machine",
        ),
        (
            "unshare -m sh -c 'mount -t ramfs x /srv; exec \"$@\"' -",
            "/srv: it is of ramfs",
        ),
        (
            "unshare -m sh -c 'umount /etc/hosts; exec \"$@\"' -",
            "/etc/hosts: it lacks the mount",
        ),
        (
            "unshare -n sh -c 'ip link add type veth; exec \"$@\"' -",
            "beyond those of a plain loopback",
        ),
        (
            "unshare -n sh -c 'ip rule add to 127.0.0.2 prohibit; exec \"$@\"' -",
            "beyond those of a plain loopback",
        ),
        ("unshare -pf unshare -pf", "it lies within another one"),
        (
            "unshare -pf sh -c 'echo 2 >/proc/sys/vm/memfd_noexec; exec \"$@\"' -",
            "vm.memfd_noexec",
        ),
    ]) {
        start(&it.lab, "n1", &[], &format!("{line} sleep {seconds}"));
        has(
            said(
                &it.lab
                    .dunlin(&["can-move", &find(&it, &format!("sleep {seconds}")).to_string()]),
                4,
            ),
            why,
        );
    }
}

#[test]
fn a_pid_namespace_with_fewer_pids_is_refused() {
    let release = std::fs::read_to_string("/proc/sys/kernel/osrelease").unwrap();
    if release.split('.').map_while(|it| it.parse::<u32>().ok()).lt([6, 14]) {
        return println!("NOT RUN: pid_max belongs to the whole machine before Linux 6.14");
    }
    let (it, agent) = super::enclosed::enclosed(
        "pid-max",
        &[],
        "unshare -pf sh -c 'echo 999 >/proc/sys/kernel/pid_max; exec \"$@\"' -",
    );
    has(
        said(&it.lab.dunlin(&["move", "--tree", &agent.pid.to_string(), "n2"]), 4),
        "kernel.pid_max",
    );
}

#[test]
fn a_pid_namespace_keeps_its_next_pid_and_its_default_for_memory_files() {
    let line = "unshare -pf sh -c 'echo 1 >/proc/sys/vm/memfd_noexec; exec \"$@\"' -";
    let (it, mut agent) = super::enclosed::enclosed("pid-settings", &[], line);
    const NEXT: &str = "os.waitpid(fork_leaving(0), 0)[0]";
    let last: u32 = agent.ask(&format!("max({NEXT} for _ in range(5))")).parse().unwrap();
    let pid = agent.pid.to_string();
    for (next, node) in (last + 1..).zip(["n2", "n1"]) {
        must(&it.lab, &["can-move", "--trial", &pid, node]);
        must(&it.lab, &["move", &pid, node]);
        let state = agent.ask(&format!("{NEXT}, int(open('/proc/sys/vm/memfd_noexec').read())"));
        assert_eq!(state, format!("({next}, 1)"), "{node}");
    }
}
