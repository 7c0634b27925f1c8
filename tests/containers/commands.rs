//! `run --image`, `exec` and `images prune`.

use super::{Dock, directories, has, said};
use crate::support::commands::{events, must, rows};
use crate::support::until;
use dunlin_lab::harness::binary_under_test;

#[test]
fn the_image_gives_what_the_command_does_not() {
    let it = Dock::new("box-words", "shell");
    it.sh(
        "umoci config --image layout:shell --config.user server --config.entrypoint sh --config.entrypoint -c \
        --config.cmd 'echo $(id -u) $PWD $IMAGE ${CARGO-none} $(grep CapEff /proc/1/status)'",
    );
    has(
        said(&it.run(&["--rm"]), 0),
        "999 /data shell none CapEff: 0000000000000000\n",
    );
    let words = [
        "--rm",
        "--on",
        "n2",
        "--env",
        "IMAGE=a b",
        "--cwd",
        "/tmp",
        "--",
        "echo $PWD $IMAGE; exit 3",
    ];
    assert_eq!(said(&it.run(&words), 3), "/tmp a b\n");
    assert_eq!(directories(&it), "");
}

#[test]
fn a_start_that_fails_leaves_nothing() {
    let it = Dock::new("box-fails", "shell");
    has(said(&it.run(&["--", "nothing"]), 127), "does the image have it?");
    has(
        said(&it.run(&["--on", "n2", "--", "/etc/passwd"]), 126),
        "permission denied",
    );
    has(said(&it.run(&["--volume", "/srv/a:/b:U"]), 2), "no option");
    has(said(&it.run(&["--cwd", "/bin/busybox"]), 125), "crun: ");
    assert_eq!(
        (directories(&it), rows(&it.lab, &["volumes"])),
        (String::new(), Vec::new())
    );
    it.lab.until("no process is left", |rows| rows.is_empty());
    let plain = it.lab.node("n1").run_detached(&["sleep", "1000"]).to_string();
    has(
        said(&it.lab.dunlin(&["exec", &plain, "true"]), 125),
        "not the first of a container",
    );
    let first = it.start(&["--", "sleep", "1000"]);
    let as_user = format!(
        "setpriv --reuid 1000 /proc/self/fd/3 3<{} --lab {}",
        binary_under_test().display(),
        it.lab.name()
    );
    for words in [
        &format!("run --image {}", it.image),
        &format!("exec {first} true"),
        "images prune",
    ] {
        has(it.sh(&format!("! {as_user} {words} 2>&1")), "only root may");
    }
}

#[test]
fn a_service_keeps_its_files_and_its_limit_until_it_is_pruned() {
    let it = Dock::new("box-service", "shell");
    it.start(&[
        "--restart",
        "always",
        "--memory",
        "64M",
        "--volume",
        "/srv/kept:/srv/kept",
        "--",
        "sh",
        "-c",
        "echo x | tee -a /starts /srv/kept/starts; exec sleep 1000",
    ]);
    must(&it.lab, &["images", "rm", &it.image]);
    let has_started = |times| {
        until("it has started", || {
            it.lab.dunlin(&["exec", "box", "cat", "/starts"]).stdout == b"x\n".repeat(times)
        })
    };
    has_started(1);
    must(&it.lab, &["move", "box", "n2"]);
    has(
        it.exec("dd if=/dev/zero of=/dev/null bs=200M count=1 || echo $?"),
        "137",
    );
    must(&it.lab, &["kill", "-s", "KILL", "box"]);
    assert_eq!(must(&it.lab, &["images", "prune"]), "");
    has_started(2);
    must(&it.lab, &["stop", "--timeout", "1", "box"]);
    until("it is pruned", || {
        must(&it.lab, &["images", "prune"]).starts_with("removed ")
    });
    assert_eq!(directories(&it), "");
    assert_eq!(
        it.lab.node("n3").run(&["cat", "/srv/kept/starts"]).wait().stdout,
        "x\nx\n"
    );
}

#[test]
fn a_restart_renews_the_name_servers_and_a_refused_drain_allows_exec() {
    let it = Dock::new("box-resolver", "shell");
    it.start(&["--restart", "always", "--stop-timeout", "1", "--", "sleep", "1000"]);
    let file = it.workshop.file("resolv.conf", "nameserver 192.0.2.53\n");
    let file = file.to_str().unwrap();
    must(
        &it.lab,
        &["--node", "n1", "run", "--", "mount", "--bind", file, "/etc/resolv.conf"],
    );
    must(&it.lab, &["restart", "box"]);
    assert!(!it.lab.dunlin(&["drain", "n1", "--max-pause", "1"]).status.success());
    assert_eq!(it.exec("cat /etc/resolv.conf"), "nameserver 192.0.2.53\n");
}

#[test]
fn a_start_on_a_full_disk_leaves_nothing() {
    let it = Dock::new("box-full", "shell");
    let sh = |line: &str| {
        must(
            &it.lab,
            &[
                "--node",
                "n1",
                "run",
                "--",
                "sh",
                "-ec",
                line,
                "/var/lib/dunlin-containers",
            ],
        )
    };
    sh("mkdir -p $0; mount -t tmpfs -o size=4k x $0");
    has(
        said(
            &it.lab
                .dunlin(&["--node", "n1", "run", "--image", &it.image, "--", "true"]),
            125,
        ),
        "No space left",
    );
    assert_eq!(sh("find $0 -mindepth 1 ! -name .layers"), "");
}

/// A new file service numbers the files anew, as one does after a reboot.
#[test]
fn a_service_starts_again_after_the_owner_of_its_files_was_lost() {
    let it = Dock::new("box-return", "shell");
    let first = it.start(&["--restart", "always", "--", "sleep", "1000"]);
    let is_served_by = |node: &str| {
        let volume = rows(&it.lab, &["volumes"]).remove(0);
        volume["node"] == node && volume["state"] == "ready"
    };
    must(&it.lab, &["move", "box", "n3"]);
    until("its files have followed", || is_served_by("n3"));
    it.lab.signal_daemon("n3", 9);
    let service = dunlin_sys::procfs::pids().unwrap().find(|pid| {
        let read = |name| std::fs::read_to_string(format!("/proc/{pid}/{name}")).unwrap_or_default();
        read("comm") == "dunlin-files\n" && read("cgroup").contains(&format!("/{}/n3", it.lab.name()))
    });
    it.sh(&format!("kill -9 {}", service.unwrap()));
    it.lab.start_daemon("n3");
    until("its files are served again", || is_served_by("n3"));
    it.lab.kill(first, 9);
    until("it runs again", || !events(&it.lab, "restarted").is_empty());
    assert_eq!(events(&it.lab, "unstarted"), [""; 0]);

    must(&it.lab, &["move", "box", "n1"]);
    until("its files have returned", || is_served_by("n1"));
    must(&it.lab, &["lab", "off", "n1"]);
    until("status tells", || {
        String::from_utf8_lossy(&it.lab.dunlin(&["--node", "n2", "status"]).stdout).contains("box waits for n1")
    });
}
