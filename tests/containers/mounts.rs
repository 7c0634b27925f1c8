//! `--volume`, `--tmpfs` and /dev/shm mean what they mean for podman.

use super::{Confined, Dock, has, said};
use crate::support::commands::{must, rows};
use crate::support::until;
use dunlin_lab::harness::binary_under_test;

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

/// Runs a script with the files of a node.
#[track_caller]
fn on(dock: &Dock, node: &str, script: &str) -> String {
    must(
        &dock.lab,
        &["--node", node, "run", "--cwd", "/", "--", "sh", "-ec", script],
    )
}

/// The volumes that are no container's own files.
fn volumes(dock: &Dock) -> Vec<String> {
    let all = rows(&dock.lab, &["volumes"]).into_iter();
    let paths = all.map(|row| row["path"].as_str().unwrap().to_owned());
    paths.filter(|path| !path.contains("dunlin-containers")).collect()
}

const CERTIFICATES: &str = "mkdir -p /etc/acme/live; echo key >/etc/acme/live/site.pem; echo conf >/etc/app.conf";

#[test]
fn a_read_only_mount_stays_the_machines_and_a_drain_needs_its_equal() {
    let dock = Dock::new("box-binds", "shell");
    on(&dock, "n1", CERTIFICATES);
    let service = "--restart always --stop-signal KILL";
    dock.start(&words(&format!(
        "{service} -v /etc/acme:/certs:ro -v /etc/app.conf:/app.conf:ro -- sleep 1000"
    )));
    let look = || {
        dock.exec("for top in / /proc/1/root/; do cd $top; cat certs/live/* app.conf; ! touch certs/x 2>/dev/null || echo writes; done")
    };
    must(&dock.lab, &words("move box n2"));
    assert_eq!(look(), "key\nconf\n".repeat(2));
    on(&dock, "n1", "echo renewed >/etc/acme/live/site.pem");
    must(&dock.lab, &words("restart box"));
    assert_eq!(look(), "renewed\nconf\n".repeat(2));
    said(
        &dock.run(&words(&format!("-d --name box --replace {service} -- sleep 1000"))),
        0,
    );
    assert_eq!((look(), volumes(&dock)), ("renewed\nconf\n".repeat(2), Vec::new()));

    must(&dock.lab, &words("drain n3"));
    for (step, why) in [
        ("true", "n2 does not have it"),
        (CERTIFICATES, "/etc/acme/live/site.pem"),
        (
            "cd /etc/acme/live; echo renewed >site.pem; touch more",
            "/etc/acme/live/more",
        ),
        (
            "rm /etc/acme/live/more; chmod 600 /etc/app.conf",
            "another owner, type or mode",
        ),
    ] {
        on(&dock, "n2", step);
        has(said(&dock.lab.dunlin(&words("drain n1 --dry-run")), 4), why);
    }
    on(&dock, "n2", "chmod --reference /etc/acme/live/site.pem /etc/app.conf");
    must(&dock.lab, &words("drain n1"));
    must(&dock.lab, &words("lab off n1"));
    assert_eq!(look(), "renewed\nconf\n".repeat(2));
    must(&dock.lab, &words("--node n2 restart box"));
    assert_eq!(look(), "renewed\nconf\n".repeat(2));
}

#[test]
fn a_named_volume_begins_as_the_images_directory_and_is_the_same_everywhere() {
    let dock = Dock::new("box-named", "shell");
    dock.sh(
        "mkdir -p up/data; echo image >up/data/log; chown -R 999 up/data; tar -C up -cf layer data
        umoci raw add-layer --image layout:shell layer; mkdir one two two/pgdata",
    );
    let run = |directory: &str, node: &str, mount: &str| {
        dock.sh(&format!(
            "cd {directory}; {} --lab {} --node {node} run --rm --image {} -u server -v {mount} -v empty:/new -- \
            sh -ec 'echo {node} | tee -a /new/log >>log; cat log' 2>&1 </dev/null || true",
            binary_under_test().display(),
            dock.lab.name(),
            dock.image
        ))
    };
    has(run(".", "n1", "pgdata:/data"), "image\nn1\n");
    has(run("one", "n2", "pgdata:/data"), "image\nn1\nn2\n");
    let refusal = run("two", "n1", "pgdata:/data");
    has(
        refusal,
        "write ./pgdata for the first, or /var/lib/dunlin-volumes/pgdata for the second",
    );
    has(
        run("two", "n1", "/var/lib/dunlin-volumes/pgdata:/data"),
        "image\nn1\nn2\nn1\n",
    );
    assert_eq!(
        on(&dock, "n3", "cd /var/lib/dunlin-volumes; stat -c %a .; cat empty/log"),
        "700\nn1\nn2\nn1\n"
    );
}

#[test]
fn a_mount_that_could_harm_the_machine_is_refused_and_leaves_nothing() {
    let dock = Dock::new("box-bad-mounts", "shell");
    on(
        &dock,
        "n1",
        &format!("{CERTIFICATES}; ln -s /etc/acme /srv/link; mkfifo /srv/pipe"),
    );
    for (mount, code, why) in [
        ("/etc/acme:ro", 2, "write /etc/acme:PATH:ro"),
        (
            "/srv/base",
            125,
            "write /srv/base:/srv/base for the first, or NAME:/srv/base for the second",
        ),
        ("/etc/acme:/certs", 125, "--adopt"),
        ("/srv/link:/certs", 125, "--adopt"),
        ("/etc/app.conf:/app.conf", 125, "add :ro"),
        ("/etc/missing:/certs:ro", 125, "must exist"),
        ("/srv/pipe:/pipe:ro", 125, "no regular file"),
        ("/:/host:ro", 125, "overlaps"),
    ] {
        has(
            said(&dock.run(&["-v", "name:/named", "-v", mount, "--", "true"]), code),
            why,
        );
    }
    assert!(rows(&dock.lab, &["volumes"]).is_empty());
    on(&dock, "n1", "test ! -e /var/lib/dunlin-volumes/name");

    said(
        &dock.run(&words("--rm --adopt -v /etc/acme:/certs -v /etc/new:/new -- true")),
        0,
    );
    dock.start(&words("-v /etc/acme:/certs:ro -- sleep 1000"));
    assert_eq!(volumes(&dock), ["/etc/acme", "/etc/new"]);
    has(must(&dock.lab, &words("ps --programs")), "/etc/acme");
}

#[test]
fn memory_mounts_are_new_at_each_start_and_on_no_disk() {
    let dock = Dock::new("box-in-memory", "shell");
    dock.sh("mkdir -p up/run/app; tar -C up -cf layer run/app; umoci raw add-layer --image layout:shell layer");
    let script =
        "for top in /dev/shm /run/app /tmp; do mkdir $top/lock; echo secret >$top/lock/token; done; exec sleep 1000";
    let flags = words("--restart always --stop-signal KILL --tmpfs /run --tmpfs /tmp:size=1m -- sh -ec");
    dock.start(&[&flags[..], &[script]].concat());
    let look = "cat /dev/shm/lock/* /run/app/lock/* /tmp/lock/*";
    let has_started = || dock.lab.dunlin(&["exec", "box", "sh", "-c", look]).stdout == b"secret\n".repeat(3);
    until("it has started", has_started);
    dock.exec("for top in /dev/shm /run/app /tmp; do echo exec >$top/lock/visit; done");
    must(&dock.lab, &words("move box n2"));
    assert_eq!(dock.exec(look), "secret\nexec\n".repeat(3));
    assert_eq!(dock.exec("df -k /tmp | awk 'NR > 1 { print $2 }'"), "1024\n");
    for node in ["n1", "n2"] {
        assert_eq!(on(&dock, node, "find /var/lib/dunlin-containers -name token"), "");
    }
    must(&dock.lab, &words("restart box"));
    until("it has started again", has_started);
}

#[test]
fn a_large_tmpfs_moves_with_its_files_in_use() {
    let dock = Dock::new("box-large-tmpfs", "python");
    let mut program = Confined::start(&dock.lab, &["--image", &dock.image, "--tmpfs", "/tmp", "--"]);
    program
        .does("import mmap, socket; os.chdir('/tmp'); write('unused', 'u' * (3 << 20)); write('/dev/shm/small', '0')");
    program.does("write('used', '0' * (1 << 20)); used = open('used', 'r+b'); small = open('/dev/shm/small', 'r+b')");
    program.does("shared = [mmap.mmap(file.fileno(), 0) for file in (used, small)]");
    program.does("private = mmap.mmap(used.fileno(), 0, mmap.MAP_PRIVATE); private[8192] = ord('p')");
    program.does("socket.socket(socket.AF_UNIX).bind('stale'); os.mkfifo('idle'); os.chmod('idle', 0o662)");
    program.does("open('sleep', 'wb').write(open('/bin/busybox', 'rb').read()); os.chmod('sleep', 0o755)");
    program.does("os.posix_spawn('/tmp/sleep', ['sleep', '1000'], {})");
    let state =
        "len(read('unused')), private[8192:8194], [(name, os.stat(name).st_mode) for name in sorted(os.listdir())]";
    let before = program.ask(state);
    for (step, node) in ["n2", "n1"].into_iter().enumerate() {
        must(&dock.lab, &["move", "box", node]);
        program.does("for pages in shared: pages[0] += 1");
        assert_eq!(program.ask(state), before);
        let stored = program.ask("int(read('used')[0]), int(read('/dev/shm/small'))");
        assert_eq!(stored, format!("({0}, {0})", step + 1));
    }
    program.does("write('more', 'm' * (30 << 20))");
    has(
        said(&dock.lab.dunlin(&words("move box n2")), 4),
        "more than 32 MiB are in a tmpfs",
    );
}
