//! Containers that podman has started in a nest, and the confinement that it gives them.

use super::{Dock, has, said};
use crate::support::commands::{must, rows};
use crate::support::{until, until_it_says};
use std::process::Command;

/// Debian's crun refuses a machine with both versions of control groups.
const PODMAN: &str = "podman --runtime=runc --cgroup-manager=cgroupfs --events-backend=none --storage-driver=vfs --root=/srv/root --runroot=/srv/run --tmpdir=/srv/tmp";
/// At each SIGUSR1 it prints a count, and how many children it can get.
const COUNTER: &str = "trap 'echo >>/dev/shm/n; n=$( (while :; do sleep 9 >&- & echo $!; done) 2>/dev/null); kill $n; echo $(wc -l </dev/shm/n): $(echo $n | wc -w)' USR1
    sleep 1000 & echo ready; while :; do wait; done";

/// The parent of podman's control groups.
struct Parent(String);

impl Drop for Parent {
    fn drop(&mut self) {
        let _ = Command::new("find")
            .args([
                "/sys/fs/cgroup",
                "-type",
                "d",
                "-path",
                &format!("*{}*", self.0),
                "-delete",
            ])
            .output();
    }
}

#[test]
fn a_container_of_podman_keeps_its_files_its_log_and_its_limits() {
    let parent = Parent(format!("/pod-{}-test", std::process::id()));
    let it = Dock::new("box-podman", "shell");
    let podman = |line: &str| {
        must(
            &it.lab,
            &[
                "--node",
                "n1",
                "run",
                "--",
                "sh",
                "-c",
                &format!("cd {:?}; exec {PODMAN} {line} 2>&1", it.workshop.path("")),
                COUNTER,
            ],
        )
    };
    let start = |name: &str, flags: &str| {
        podman(&format!(
            "run -d --name {name} --network=host --cgroup-parent={} --ulimit=nofile=1024 --ulimit=nproc=4096 {flags} oci:layout:shell sh -c \"$0\"",
            parent.0
        ));
        until("it runs", || podman(&format!("logs {name}")) == "ready\n");
        podman(&format!("inspect -f '{{{{.State.Pid}}}}' {name}"))
            .trim()
            .to_owned()
    };
    let pid = start("box", "--pids-limit=20 --memory=64m");
    let groups = || {
        must(
            &it.lab,
            &["--node", "n1", "run", "--", "cat", &format!("/proc/{pid}/cgroup")],
        )
    };
    let (before, child) = (
        groups(),
        it.lab.ps().into_iter().find(|row| row.ppid.to_string() == pid).unwrap(),
    );
    said(&it.lab.dunlin(&["move", &child.pid.to_string(), "n2"]), 4);
    assert_eq!(groups(), before);
    for (turn, node) in [(1, "n2"), (2, "n3")] {
        must(&it.lab, &["move", &pid, node]);
        podman("kill -s USR1 box");
        until("it has counted", || podman("logs box").lines().count() > turn);
        has(podman("logs box"), &format!("\n{turn}: 17\n"));
        has(must(&it.lab, &["ps", "--json"]), &(64 << 20).to_string());
        let shown = format!(
            "cd /proc/{pid}/root/sys/fs/cgroup; cd pids; cat pids.max; grep -rhx {pid} --include=cgroup.procs ."
        );
        assert_eq!(
            it.lab.node(node).run(&["sh", "-c", &shown]).wait().stdout,
            format!("20\n{pid}\n")
        );
        let groups = format!("*/{}/{node}/limited-*", it.lab.name());
        let files = "( -name memory.swap.max -o -name memory.memsw.limit_in_bytes ) -exec grep -H . {} +";
        let found = Command::new("find")
            .args(["/sys/fs/cgroup", "-ignore_readdir_race", "-path", &groups])
            .args(files.split(' '))
            .output()
            .unwrap();
        let swap = String::from_utf8_lossy(&found.stdout);
        assert!(
            swap.contains("max:67108864") || swap.contains("bytes:134217728"),
            "{swap}"
        );
    }
    has(
        said(&it.lab.dunlin(&["move", &start("maker", "--cap-add=MKNOD"), "n2"]), 4),
        "CAP_MKNOD",
    );
    has(
        said(&it.lab.dunlin(&["move", &start("light", "--cpu-shares=200"), "n2"]), 4),
        "no move keeps its cpu.",
    );
    has(
        said(
            &it.lab
                .dunlin(&["move", &start("devices", "--volume=/dev:/tmp:dev"), "n2"]),
            4,
        ),
        "the machine's /dev",
    );
    let pid = start("among", "--pid=host --memory=48m");
    let first = it.lab.ps().into_iter().find(|row| row.pid.to_string() == pid).unwrap();
    has(
        said(&it.lab.dunlin(&["can-move", &first.ppid.to_string(), "n2"]), 4),
        "would not be stopped",
    );
    let child = it.lab.ps().into_iter().find(|row| row.ppid == first.pid).unwrap();
    has(
        said(&it.lab.dunlin(&["can-move", &child.pid.to_string(), "n2"]), 4),
        "would not be stopped",
    );
    must(&it.lab, &["move", "--tree", &pid, "n2"]);
    has(must(&it.lab, &["ps", "--json"]), &(48 << 20).to_string());
    must(&it.lab, &["run", "--", "sh", "-c", &format!("kill -9 -{pid}")]);
    podman("kill box maker light devices");
    until("all have ended", || it.lab.ps().is_empty());
}

#[test]
fn a_container_of_an_image_has_the_same_limit_and_moves_at_it() {
    let it = Dock::new("box-tasks", "python");
    let fill = "import signal, threading, time
threading.stack_size(1 << 16)
signal.pthread_sigmask(signal.SIG_BLOCK, [10])
for turn in 'before', 'after':
    try:
        while threading.active_count() < 3000: threading.Thread(target=time.sleep, args=[1000]).start()
    except RuntimeError: print(turn, threading.active_count(), flush=True)
    signal.sigwait([10])";
    let pid = it.start(&["--", "python3", "-c", fill]);
    until_it_says(&it.lab, pid, "before 2048");
    must(&it.lab, &["move", "box", "n2"]);
    it.lab.kill(pid, 10);
    until_it_says(&it.lab, pid, "after 2048");
}

#[test]
fn each_start_has_the_seccomp_filter() {
    let it = Dock::new("box-filter", "python");
    // The profile allows only a few personalities.
    let program = "import ctypes; print([ctypes.CDLL(None).personality(it) for it in (0, 0x400000)])";
    for _ in 0..2 {
        assert_eq!(
            must(
                &it.lab,
                &["run", "--rm", "--image", &it.image, "--", "python3", "-c", program]
            ),
            "[0, -1]\n"
        );
    }
}

#[test]
fn each_process_of_a_container_keeps_the_limits_of_its_run() {
    let it = Dock::new("box-limited", "python");
    let program = "import mmap, os, time; file = open('/zeros', 'w+b'); file.truncate(20 << 20); \
                   mapped = mmap.mmap(file.fileno(), 0, mmap.MAP_PRIVATE); mapped[:] = data = os.urandom(20 << 20); \
                   os.fork() and os.fork() and print('ready', flush=True); time.sleep(1000)";
    until_it_says(
        &it.lab,
        it.start(&["--memory", "256M", "--cpus", "1.5", "--", "python3", "-c", program]),
        "ready",
    );
    for node in ["n2", "n3", "n1"] {
        must(&it.lab, &["move", "box", node, "--mode", "precopy"]);
        let limits = Vec::from_iter(rows(&it.lab, &["ps"]).iter().map(|row| row["limits"].to_string()));
        assert!(
            limits.len() == 3 && limits.iter().all(|it| it.contains("268435456") && it.contains("1.5")),
            "{node}: {limits:?}"
        );
        // Their forked memory stays shared.
        let rollup = it.exec("cat /proc/1/smaps_rollup");
        let own_bytes: u64 = dunlin_sys::procfs::sizes(&rollup, "Pss_Anon:").sum();
        assert!((1..20 << 20).contains(&own_bytes), "{node}: {rollup}");
    }
}
