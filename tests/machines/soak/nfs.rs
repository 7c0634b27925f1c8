//! Moves on NFS lose nothing. Neither node has a `shared` line, and both servers take root for nobody.
//!
//! `/srv` comes from the host's NFS-Ganesha. `/mnt` is a small file system that the kernel of n1 serves, with delegations.

use crate::site::{ALIKE, Machine, Site};
use std::path::Path;

const ALICE: &str = "setpriv --reuid 1000 --regid 1000 --clear-groups";

const SERVE: &str = "
mkdir /small && mount -t tmpfs -o size=4m,mode=1777 small /small
echo '/small 10.99.0.0/24(rw,fsid=7,no_subtree_check)' >>/etc/exports
systemctl start nfs-server && { echo Y >/proc/fs/nfsd/v4_end_grace; true; }";

#[test]
fn a_move_on_nfs_loses_nothing() {
    let site = Site::installed("nfs", ALIKE);
    site.n1.must(SERVE);
    site.both(|machine| machine.must("mount 10.99.0.1:/small /mnt && grep ' /mnt nfs4 .*vers=4.2' /proc/mounts"));
    site.install_program("filer.c");
    site.form_cluster("");

    a_program_leaves_a_private_home(&site);
    a_lock_file_admits_no_waiting_writer(&site);
    let on_host = |name: &str| read(&site.host.export().join("alice").join(name));
    files_stay_whole(&site, "/srv/alice", on_host);
    files_stay_whole(&site, "/mnt/alice", |name| {
        site.n1.must(&format!("cat /small/alice/{name}"))
    });
    a_failed_write_stays_with_the_program(&site);
    an_unused_mount_point_is_noticed(&site);
    cloned_disks_are_not_shared(&site);
}

fn read(path: &Path) -> String {
    std::fs::read_to_string(path).expect("the file on the server")
}

/// Starts a program of the user alice on n1, and waits until it has printed `words`.
fn start(site: &Site, cwd: &str, command: &str, words: &str) -> String {
    let pid = site.n1.must(&format!("{ALICE} dunlin run -d --cwd {cwd} -- {command}"));
    until_says(&site.n1, pid.trim(), words);
    pid.trim().to_owned()
}

fn until_says(machine: &Machine, pid: &str, words: &str) {
    let said = machine.until(&format!("dunlin logs {pid} | grep -e WRONG -e '{words}'"));
    assert!(!said.contains("WRONG"), "{said}");
}

/// Checks that `can-move` and `move` both refuse a process with these words.
fn refused(site: &Site, pid: &str, words: &str) {
    for verb in ["can-move", "move"] {
        let done = site.n1.does(&format!("dunlin {verb} {pid} n2"));
        assert!(done.code != 0 && done.said.contains(words), "{verb}: {done:?}");
    }
}

/// NFS lets no write-only descriptor share its lock.
fn a_lock_file_admits_no_waiting_writer(site: &Site) {
    let pid = start(
        site,
        "/srv",
        r#"perl -e '$| = 1; open(L, ">lock"); flock(L, 2); syswrite(L, "first"); print "ready\n";
            $SIG{TERM} = sub { syswrite(L, " last"); open(R, "<lock"); print <R>, ".\n"; exit }; sleep 1000'"#,
        "ready",
    );
    let rival = start(
        site,
        "/srv",
        "sh -c 'exec 9>>lock; echo ready; flock 9; echo taken'",
        "ready",
    );
    for to in ["n2", "n1", "n2"] {
        site.n1
            .must(&format!("dunlin move {pid} {to} && ! dunlin logs {rival} | grep taken"));
    }
    site.n1.must(&format!("dunlin kill {pid}"));
    until_says(&site.n1, &pid, "first last");
    until_says(&site.n1, &rival, "taken");
}

fn a_program_leaves_a_private_home(site: &Site) {
    site.n1.must(&format!("{ALICE} mkdir -m 700 /srv/private"));
    let pid = start(
        site,
        "/srv/private",
        "sh -c 'exec 3>>log; echo ready; exec sleep 1000'",
        "ready",
    );
    site.n1.must(&format!(
        "dunlin can-move {pid} n2 && dunlin move {pid} n2 && dunlin kill {pid}"
    ));
}

/// `filer.c` runs in a home that only its user may enter, and its own file is there, too.
fn files_stay_whole(site: &Site, home: &str, on_server: impl Fn(&str) -> String) {
    let n1 = &site.n1;
    n1.must(&format!(
        "{ALICE} sh -ec 'umask 77; mkdir {home}; cp /usr/local/bin/filer {home}'"
    ));
    site.both(|machine| machine.must(&format!("! ls {home}")));
    let pid = start(site, home, &format!("{home}/filer"), "stay 1");
    let journey = [("n2", "demand"), ("n1", "demand"), ("n2", "hybrid"), ("n1", "demand")];
    for (stay, (to, mode)) in (2..).zip(journey) {
        eprint!(
            "{}",
            n1.must(&format!("{ALICE} dunlin move --tree --mode {mode} {pid} {to}"))
        );
        until_says(n1, &pid, &format!("stay {stay}"));
    }
    let said = n1.must(&format!(
        "dunlin kill {pid} && dunlin wait {pid} >/dev/null && dunlin logs {pid}"
    ));
    assert!(!said.contains("WRONG"), "{said}");
    let rounds = said.lines().find_map(|line| line.strip_prefix("rounds "));
    let rounds: u32 = rounds.and_then(|rounds| rounds.parse().ok()).expect(&said);
    let lines: String = (1..=rounds).map(|round| format!("{round}\n")).collect();
    assert_eq!(on_server("appended"), lines);
    // Neither a deleted file nor a hidden socket is left.
    n1.until(&format!("{ALICE} ls -A {home} >/tmp/left && ! grep '^[.]' /tmp/left"));
}

/// The program never calls fsync(2), so only its close(2) can tell it of the error.
fn a_failed_write_stays_with_the_program(site: &Site) {
    const WRITER: &str = r#"$| = 1; $SIG{TERM} = sub { print close($file) ? "closed\n" : "close: $!\n"; exit };
        open($file, ">", "/mnt/full") or die; syswrite($file, "x" x (5 << 20)) or die; print "written\n"; sleep 1000"#;
    site.n1.write("/tmp/writer", WRITER);
    let pid = start(site, "/", "perl /tmp/writer", "written");
    refused(site, &pid, "did not reach the file server: No space left on device");
    site.n1.must(&format!("dunlin kill {pid}"));
    until_says(&site.n1, &pid, "close: No space left on device");
}

fn an_unused_mount_point_is_noticed(site: &Site) {
    let pid = start(site, "/mnt", "sh -c 'echo ready; exec sleep 1000'", "ready");
    site.n2.must("dunlin run --cwd / -- umount -l /mnt");
    refused(site, &pid, "/mnt: it is not shared");
    site.n1.must(&format!("dunlin kill {pid}"));
}

/// Both disks come from one image, so /var/tmp has the same handle on both.
fn cloned_disks_are_not_shared(site: &Site) {
    let edit = r#"sed -i -e '/^shared/d' -e '1i shared = ["/var/tmp"]' /etc/dunlin/node.toml"#;
    site.both(|machine| machine.must(&format!("{edit} && systemctl restart dunlin")));
    site.until_both_are_up();
    let pid = start(site, "/var/tmp", "sh -c 'echo ready; exec sleep 1000'", "ready");
    refused(
        site,
        &pid,
        "/var/tmp: it is not shared: each node has a file system of its own",
    );
}
