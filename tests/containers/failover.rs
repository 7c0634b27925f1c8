//! Services whose container's node dies.

use super::{Dock, directories, has, said};
use crate::support::commands::{must, rows};
use crate::support::until;
use dunlin_proto::control::ProcessRow;
use dunlin_proto::ids::Pid;

const SLEEPS: [&str; 3] = ["--", "sleep", "1000"];

/// Waits for the next start. n3 is never off.
#[track_caller]
fn next(it: &Dock, old: Pid) -> ProcessRow {
    let find = || {
        it.lab
            .node("n3")
            .ps()
            .into_iter()
            .find(|row| row.name.is_some() && row.pid != old)
    };
    until("it runs again", || find().is_some());
    find().unwrap()
}

fn count_images(it: &Dock, nodes: &[&str]) -> usize {
    let each = nodes
        .iter()
        .map(|node| rows(&it.lab, &["--node", node, "images"]).len());
    each.sum()
}

#[test]
fn an_ephemeral_service_outlives_one_node_after_the_other() {
    let it = Dock::new("box-ephemeral", "shell");
    it.sh("umoci config --image layout:shell --config.entrypoint sleep");
    let mut pid = it.start(&["--restart", "always", "--ephemeral", "--env", "A=b", "--", "1000"]);
    assert_eq!(count_images(&it, &["n1", "n2", "n3"]), 2);
    let is_fresh = "test ! -e /mark; touch /mark; tr '\\0' ' ' </proc/1/cmdline; echo $A";
    assert_eq!(it.exec(is_fresh), "sleep 1000 b\n");
    must(&it.lab, &["kill", "-s", "KILL", "box"]);
    pid = next(&it, pid).pid;
    assert_eq!(it.exec(is_fresh), "sleep 1000 b\n");

    must(&it.lab, &["lab", "off", "n1"]);
    let second = next(&it, pid);
    assert_eq!((&*second.node, &*it.exec(is_fresh)), ("n2", "sleep 1000 b\n"));
    until("a further node has the image", || count_images(&it, &["n2", "n3"]) == 2);
    must(&it.lab, &["lab", "on", "n1"]);
    until("all is well", || it.lab.dunlin(&["status"]).status.success());
    let own = it.inspect()["container"]["directory"].as_str().unwrap().to_owned();
    until("the earlier containers are gone", || {
        directories(&it).lines().all(|name| own.ends_with(name))
    });
    assert_eq!(rows(&it.lab, &["volumes"]).len(), 1);

    must(&it.lab, &["lab", "off", "n2"]);
    next(&it, second.pid);
    assert_eq!(it.exec(is_fresh), "sleep 1000 b\n");
    must(&it.lab, &["stop", "--timeout", "0", "box"]);
    must(&it.lab, &["restart", "box"]);
    assert_eq!(it.exec(is_fresh), "sleep 1000 b\n");
}

#[test]
fn a_container_with_a_mirror_moves_and_starts_on_the_other_copy() {
    let it = Dock::new("box-mirror", "shell");
    let flags = [
        "--restart",
        "always",
        "-v",
        "data:/data",
        "--copies",
        "2",
        "--volume-size",
        "64M",
    ];
    let started = it.run(&[&["-d", "--name", "box"], &flags[..], &SLEEPS].concat());
    assert!(said(&started, 0).contains("outside its volumes is not kept"));
    let pid = next(&it, Pid(0)).pid;
    it.exec("echo first >/data/file; touch /mark");
    must(&it.lab, &["move", "box", "n2"]);
    until("it has two copies again", || {
        let all = rows(&it.lab, &["volumes"]);
        all.iter().any(|row| row["node"] == "n2" && row["standby"] == "n1")
    });
    it.exec("test -e /mark; echo second >>/data/file; sync /data/file");
    must(&it.lab, &["lab", "off", "n2"]);
    assert_eq!(next(&it, pid).node, "n1");
    assert_eq!(it.exec("test ! -e /mark; cat /data/file"), "first\nsecond\n");
}

#[test]
fn a_read_only_container_writes_only_where_it_may_on_any_node() {
    let it = Dock::new("box-read-only", "shell");
    it.sh("mkdir -p up/run/app; tar -C up -cf layer run/app; umoci raw add-layer --image layout:shell layer");
    let flags = ["--restart", "always", "--read-only", "--tmpfs", "/data"];
    let pid = it.start(&[&flags[..], &SLEEPS].concat());
    let writes = "cd /proc/1/root; for it in . etc run/app tmp var/tmp data dev/shm; do
        touch $it/a 2>/dev/null && touch /$it/a && echo -n \"$it \"; done; ! touch /a 2>/dev/null";
    let allowed = "run/app tmp var/tmp data dev/shm ";
    assert_eq!(it.exec(writes), allowed);
    must(&it.lab, &["move", "box", "n2"]);
    assert_eq!(it.exec(&format!("test -e /tmp/a; {writes}")), allowed);
    must(&it.lab, &["lab", "off", "n2"]);
    next(&it, pid);
    assert_eq!(it.exec(&format!("test ! -e /tmp/a; {writes}")), allowed);
}

#[test]
fn a_service_that_would_lose_data_or_cannot_start_leaves_nothing() {
    let it = Dock::new("box-no-failover", "shell");
    let service =
        |more: &[&str]| it.run(&[&["-d", "--name", "box", "--restart", "always", "--ephemeral"], more].concat());
    has(said(&it.run(&["-d", "--ephemeral"]), 2), "--restart");
    has(said(&service(&["--", "nothing"]), 127), "does the image have it?");
    has(said(&service(&["--user", "nobody"]), 125), "nobody");
    it.sh("umoci config --image layout:shell --config.volume /data");
    has(said(&service(&[]), 125), "add `--volume DIR:/data`");
    assert_eq!(
        (directories(&it), rows(&it.lab, &["volumes"])),
        (String::new(), Vec::new())
    );

    said(
        &service(&[&["-v", "/srv/kept:/data", "--stop-signal", "KILL"], &SLEEPS[..]].concat()),
        0,
    );
    it.exec("echo kept >/data/file");
    said(
        &service(&[&["--replace", "--stop-signal", "KILL"], &SLEEPS[..]].concat()),
        0,
    );
    assert_eq!(it.exec("cat /data/file"), "kept\n");
    assert_eq!(rows(&it.lab, &["volumes"]).len(), 2);
    must(&it.lab, &["lab", "off", "n1"]);
    let status = || String::from_utf8(it.lab.dunlin(&["--node", "n2", "status"]).stdout).unwrap();
    until("it waits", || {
        status().contains("box waits for n1, which has its volume")
    });
    has(
        said(&it.lab.dunlin(&["--node", "n2", "restart", "--fresh", "box"]), 2),
        "also needs the volume /srv/kept",
    );
}

#[test]
fn another_container_waits_until_it_is_started_afresh() {
    let it = Dock::new("box-waits", "shell");
    it.sh("umoci config --image layout:shell --config.entrypoint sleep");
    it.start(&["--restart", "always", "--", "1000"]);
    it.exec("touch /mark; sync");
    let old = it.inspect()["container"]["directory"].as_str().unwrap().to_owned();
    must(&it.lab, &["lab", "off", "n1"]);
    let on_n2 = |words: &[&str]| it.lab.dunlin(&[&["--node", "n2"], words].concat());
    until("it names the way out", || {
        String::from_utf8_lossy(&on_n2(&["status"]).stdout).contains("`dunlin restart --fresh box`")
    });
    let listed = rows(&it.lab, &["--node", "n2", "ps", "--programs"]);
    assert_eq!(
        (&listed[0]["name"], &listed[0]["state"]),
        (&"box".into(), &"waiting".into())
    );
    has(
        said(&on_n2(&["restart", "--fresh", "box"]), 1),
        "no living node has the image",
    );
    said(&on_n2(&["images", "pull", &it.image]), 0);
    has(said(&on_n2(&["restart", "--fresh", "box"]), 0), &old);
    assert_eq!(it.exec("test ! -e /mark; tr '\\0' ' ' </proc/1/cmdline"), "sleep 1000 ");
    must(&it.lab, &["lab", "on", "n1"]);
    let mark = format!("{old}/rootfs/mark");
    until("its earlier files are back", || {
        on_n2(&["run", "--cwd", "/", "--", "test", "-e", &mark])
            .status
            .success()
    });
}
