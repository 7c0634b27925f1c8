//! What an image says beside its command, and what a container sees of its limits.

use super::{Dock, has, said};
use crate::support::commands::{events, must, rows, shut_down};
use crate::support::until;

/// Tells which signal its worker and itself have got, and then ends.
pub const TRAPS: &str = "(trap 'echo worker TERM >>/data/got' TERM; touch /data/ready; while sleep 0.1; do :; done) &
    trap 'echo TERM >>/data/got; exit' TERM; trap 'sleep 0.3; echo USR1 >>/data/got; exit' USR1; while sleep 0.1; do :; done";

#[test]
fn the_stop_signal_and_the_data_of_an_image_are_kept() {
    let it = Dock::new("box-settings", "shell");
    it.sh(
        "umoci config --image layout:shell --config.stopsignal SIGUSR1 --config.volume /data --config.exposedports 80",
    );
    let is_ready = || it.lab.dunlin(&["exec", "box", "rm", "/data/ready"]).status.success();
    it.start(&["--", "sh", "-c", TRAPS]);
    assert_eq!(it.inspect()["container"]["ports"][0], "80/tcp");
    until("it is ready", is_ready);
    must(&it.lab, &["move", "box", "n2"]);
    must(&it.lab, &["--node", "n3", "stop", "box"]);
    has(
        said(&it.lab.dunlin(&["images", "prune"]), 0),
        "has data in the VOLUME /data",
    );
    has(said(&it.lab.dunlin(&["rm", "box"]), 0), "dunlin rm --volumes box");

    must(&it.lab, &["restart", "box"]);
    until("it is ready again", is_ready);
    assert_eq!(it.exec("cat /data/got"), "USR1\n");
    must(&it.lab, &["stop", "box"]);
    has(must(&it.lab, &["images", "prune", "--volumes"]), "removed ");
    assert!(rows(&it.lab, &["volumes"]).is_empty());
}

#[test]
fn a_shutdown_sends_the_stop_signal_and_spares_the_workers() {
    let it = Dock::new("box-shutdown", "shell");
    it.sh("umoci config --image layout:shell --config.stopsignal SIGUSR1");
    for node in ["n2", "n3"] {
        must(&it.lab, &["drain", node]);
    }
    it.start(&["--", "sh", "-c", &TRAPS.replace(" >>/data/got", "")]);
    until("it is ready", || {
        it.lab.dunlin(&["exec", "box", "rm", "/data/ready"]).status.success()
    });
    shut_down(&it.lab, "n1");
    must(&it.lab, &["lab", "on", "n1"]);
    assert_eq!(must(&it.lab, &["--node", "n1", "logs", "box"]), "USR1\n");
    assert!(
        events(&it.lab, "terminated")
            .iter()
            .any(|it| it.contains("gets SIGUSR1"))
    );
}

#[test]
fn an_unusual_image_runs_on_a_hardened_machine() {
    let it = Dock::new("box-unusual", "shell");
    it.sh("mkdir -p up/etc up/store; echo app:x:7:8::/nowhere:/bin/sh >up/store/passwd; ln -s /store/passwd up/etc/passwd
        cp $(command -v busybox) up/store/echo; chmod 4755 up/store/echo; tar -C up -cf layer etc/passwd store/passwd store/echo
        umoci raw add-layer --image layout:shell layer; umoci config --image layout:shell --config.user app --config.env HOME=/data
        skopeo copy -q oci:layout:shell docker-archive:plain; skopeo copy -q --dest-compress-format zstd docker-archive:plain oci:layout:shell");
    let binary = dunlin_lab::harness::binary_under_test();
    it.sh(&format!(
        "umask 077; {} --lab {} --node n1 images pull {}",
        binary.display(),
        it.lab.name(),
        it.image
    ));
    let mount = "mount --mkdir -t tmpfs -o nosuid,noexec var /var/lib/dunlin-containers";
    must(&it.lab, &["--node", "n1", "run", "--", "sh", "-c", mount]);
    let output = it.run(&["--rm", "--", "sh", "-c", "/store/echo $(id -u) $(id -g) $HOME"]);
    assert_eq!(said(&output, 0), "7 8 /data\n");
}

#[test]
fn a_container_sees_its_limit_and_the_cpuinfo_of_the_nest_on_each_node() {
    let it = Dock::new("box-limits", "shell");
    let look =
        "cd /sys/fs/cgroup; cat memory.max memory/memory.limit_in_bytes 2>/dev/null; grep -c constant_tsc /proc/cpuinfo
        echo 1 2>/dev/null >memory.max || echo 1 2>/dev/null >memory/memory.limit_in_bytes || echo read-only";
    let each = format!("trap '({look}) >/new; mv /new /seen' USR1; touch /ready; while sleep 0.1; do :; done");
    it.start(&["--memory", "64M", "--", "sh", "-c", &each]);
    until("it is ready", || {
        it.lab.dunlin(&["exec", "box", "rm", "/ready"]).status.success()
    });
    for to in ["n2", "n1"] {
        must(&it.lab, &["move", "box", to]);
        must(&it.lab, &["kill", "-USR1", "box"]);
        let seen = it.exec(&format!(
            "set +e; until cat /seen 2>/dev/null; do sleep 0.1; done; rm /seen; {look}"
        ));
        assert_eq!(seen, "67108864\n0\nread-only\n".repeat(2), "on {to}");
    }
}

#[test]
fn a_health_check_tells_its_fault_and_gives_way_to_a_move() {
    let mut it = Dock::new("box-health", "shell");
    let check =
        r#""Healthcheck":{"Test":["CMD-SHELL","sh /check"],"Interval":1000000000,"Timeout":900000000000,"Retries":1},"#;
    it.sh(&format!(
        r#"skopeo copy -q oci:layout:shell docker-archive:plain; mkdir all; tar -C all -xf plain
        sed -i 's|"config":{{|&{check}|' all/*.json; tar -C all -cf checked ."#
    ));
    it.image = format!("docker-archive:{}", it.workshop.path("checked").display());
    it.start(&["--restart", "always", "--", "sleep", "1000"]);
    // A node that the container has left must not go on telling what it saw last.
    let becomes = |state: &str| {
        for node in ["n1", "n2", "n3"] {
            let inspect = || must(&it.lab, &["--node", node, "inspect", "box"]);
            let health = || serde_json::from_str::<serde_json::Value>(&inspect()).unwrap()["health"].take();
            until(&format!("{state} for {node}"), || health()["state"] == state);
        }
    };
    it.exec("echo 'echo no answer; exit 7' >/check");
    until("status tells", || {
        let status = it.lab.dunlin(&["--node", "n2", "status"]).stdout;
        String::from_utf8_lossy(&status).contains("fails its health check: it has exited with 7: no answer")
    });
    becomes("unhealthy");
    assert!(!it.lab.dunlin(&["status"]).status.success());
    it.exec("echo 'test -e /hung || { touch /hung; sleep 999 & sleep 999; }' >/new; mv /new /check; until test -e /hung; do sleep 0.1; done");
    for to in ["n2", "n1"] {
        must(&it.lab, &["move", "box", to]);
        becomes("healthy");
    }
}
