//! The files of a container are an overlay on its image, which it uses without FUSE on each node.

use super::{Confined, Dock, has, said};
use crate::support::commands::{must, rows};
use crate::support::{program, until};
use rustix::fs::inotify::{self, CreateFlags, WatchFlags};

const KIND: &str = "grep -m1 ' / ' /proc/mounts | cut -d' ' -f3";

fn follow(it: &Dock, node: &str) {
    must(&it.lab, &["move", "box", node]);
    until("its files have followed", || {
        rows(&it.lab, &["volumes"]).iter().any(|it| it["node"] == node)
    });
}

/// The MiB in a directory of a node's disk.
fn taken(it: &Dock, node: &str, directory: &str) -> u64 {
    let path = it.lab.layout().disk_dir().join(format!("{node}.disk/{directory}"));
    let kib: u64 = it
        .sh(&format!("du -sk {} | cut -f1", path.display()))
        .trim()
        .parse()
        .unwrap();
    kib >> 10
}

/// The MiB that the containers of a node take.
fn changes(it: &Dock, node: &str) -> u64 {
    let script = "unshare -m sh -c 'mount --bind $0 /mnt; du -sk /mnt | cut -f1' /var/lib/dunlin-containers";
    let kib = must(
        &it.lab,
        &["--node", node, "run", "--cwd", "/", "--", "sh", "-c", script],
    );
    kib.trim().parse::<u64>().unwrap() >> 10
}

#[test]
fn containers_share_their_image_and_keep_it_until_the_last_one_is_removed() {
    let it = Dock::new("box-shared", "shell");
    it.sh("head -c 16M /dev/urandom >large; ln large link; tar cf layer large link; umoci raw add-layer --image layout:shell layer");
    it.start(&["--restart", "always", "--stop-signal", "KILL", "--", "sleep", "1000"]);
    has(
        said(
            &it.run(&[
                "--name",
                "other",
                "--",
                "sh",
                "-c",
                "rm /bin/ls; echo x >/etc/group; echo done",
            ]),
            0,
        ),
        "done",
    );
    let look = || it.exec("md5sum /large /link /etc/group; cat /new");
    it.exec("echo new >/new");
    let first = look();
    assert_eq!((it.exec(KIND), changes(&it, "n1") / 4), ("overlay\n".into(), 0));

    follow(&it, "n2");
    assert_eq!((look(), changes(&it, "n2") / 4), (first.clone(), 0));
    let id = rows(&it.lab, &["--node", "n2", "images"])[0]["id"]
        .as_str()
        .unwrap()
        .to_owned();
    for node in ["n1", "n2"] {
        must(&it.lab, &["--node", node, "images", "rm", &id]);
        assert_eq!(rows(&it.lab, &["--node", node, "images"]).len(), 0);
    }
    must(&it.lab, &["restart", "box"]);
    assert_eq!((look(), it.exec(KIND)), (first.clone(), "overlay\n".into()));
    it.exec("sync");
    must(&it.lab, &["lab", "off", "n2"]);
    must(&it.lab, &["lab", "on", "n2"]);
    until("it runs again", || {
        it.lab.dunlin(&["exec", "box", "true"]).status.success()
    });
    assert_eq!(look(), first);
    assert_eq!(it.exec("echo more >>/large; cmp /large /link; stat -c %h /link"), "2\n");
    has(said(&it.run(&["--rm", "--", "ls", "/large"]), 0), "/large");

    must(&it.lab, &["stop", "box"]);
    must(&it.lab, &["images", "prune"]);
    assert_eq!(["n1", "n2"].map(|node| taken(&it, node, "images") > 16), [true, false]);
    assert_eq!(["n1", "n2"].map(|node| changes(&it, node)), [0, 0]);
}

#[test]
fn a_start_does_not_list_the_image() {
    let it = Dock::new("box-unlisted", "shell");
    it.sh("mkdir unused; tar cf layer unused; umoci raw add-layer --image layout:shell layer");
    must(&it.lab, &["--node", "n1", "images", "pull", &it.image]);
    let store = it.lab.layout().disk_dir().join("n1.disk/images");
    let directory = it.sh(&format!("find {} -name unused", store.display()));
    let events = inotify::init(CreateFlags::NONBLOCK | CreateFlags::CLOEXEC).unwrap();
    inotify::add_watch(&events, directory.trim(), WatchFlags::ACCESS).unwrap();
    let is_listed_by = |command: &[&str]| {
        said(&it.run(&[&["--rm", "--"], command].concat()), 0);
        rustix::io::read(&events, &mut [0; 4096]).is_ok()
    };
    assert!(!is_listed_by(&["sh", "-c", ":"]));
    assert!(is_listed_by(&["ls", "/unused"]));
}

#[test]
fn a_container_keeps_all_that_it_has_of_its_files_when_it_leaves_its_overlay() {
    let it = Dock::new("box-native", "python");
    let mut python = Confined::start(&it.lab, &["--image", &it.image, "--"]);
    python.ask(&format!(
        "exec({:?}, globals())",
        std::fs::read_to_string(program("layered.py")).unwrap()
    ));
    let first = python.ask("numbers()");
    assert_eq!(it.exec(KIND), "overlay\n");
    for node in ["n2", "n3", "n1"] {
        follow(&it, node);
        assert_eq!(python.ask("numbers()"), first, "{node}");
        assert_eq!(python.ask("faults()"), "[]", "{node}");
    }
}

#[test]
fn a_container_with_a_lock_and_a_mapping_gets_its_volume_as_a_plain_directory_after_each_move() {
    let it = Dock::new("box-plain", "python");
    let mut program = Confined::start(&it.lab, &["--image", &it.image, "--volume", "/srv/kept:/data", "--"]);
    program.does("import fcntl, mmap; write('/data/db', '0'); db = open('/data/db', 'r+b')");
    program.does("pages = mmap.mmap(db.fileno(), 0); fcntl.lockf(db, fcntl.LOCK_EX)");
    program.does("kind = lambda: [it.split()[2] for it in open('/proc/mounts') if ' /data ' in it][-1]");
    let numbers = program.ask("os.stat('/data/db')[1:3]");
    let rival = "import fcntl; db = open('/srv/kept/db', 'r+'); print(db.read()); fcntl.lockf(db, 6)";
    for (step, node) in ["n2", "n3", "n1"].into_iter().enumerate() {
        must(&it.lab, &["move", "box", node]);
        program.does("pages[0] += 1");
        until("its volume is a plain directory", || {
            !program.ask("kind()").contains("fuse")
        });
        program.does("pages[0] += 1");
        assert_eq!(program.ask("os.stat('/data/db')[1:3]"), numbers, "{node}");
        let ended = it.lab.node(node).run(&["/usr/bin/python3", "-c", rival]).wait();
        assert_eq!(ended.stdout, format!("{}\n", 2 * step + 2));
        has(ended.stderr, "BlockingIOError");
    }
}

#[test]
fn a_moved_container_is_on_its_overlay_and_is_the_same() {
    for (name, options) in [("box-back", &[][..]), ("box-back-ro", &["--read-only"][..])] {
        let it = Dock::new(name, "python");
        let words = [&["--image", &it.image, "--volume", "/srv/kept:/data"], options, &["--"]].concat();
        let mut program = Confined::start(&it.lab, &words);
        program.does(
            "import fcntl, mmap; os.chdir('/tmp'); write('/dev/shm/pages', '0'); shm = open('/dev/shm/pages', 'r+b')",
        );
        program.does("pages = mmap.mmap(shm.fileno(), 0); log = open('log', 'ab', 0); fcntl.flock(log, fcntl.LOCK_EX)");
        program.does("kinds = lambda: {it.split()[2] for it in open('/proc/mounts') if it.split()[1] == '/'}");
        // With a read-only root, /tmp is a tmpfs, whose files keep only their device number.
        program.does("of_tmp = lambda file: os.stat(file)[1 if os.access('/', os.W_OK) else 2:4]");
        program.does("numbers = lambda: [os.stat(it)[1:3] for it in ('/', '/usr', '/usr/bin/python3', '/data')] + [of_tmp(it) for it in ('log', log.fileno(), gone.fileno())] + [of_tmp('.')[:-1]]");
        program
            .does("import socket, select, tempfile; gone = tempfile.TemporaryFile(buffering=0); gone.write(b'gone')");
        program.does("server = socket.socket(socket.AF_UNIX); server.bind('/tmp/socket'); server.listen()");
        program.does("def calls(): it = socket.socket(socket.AF_UNIX); it.connect('socket'); server.accept()[0].send(b'hello'); return it.recv(9)");
        program.does("os.mkfifo('control'); control = os.open('control', os.O_RDONLY | os.O_NONBLOCK); keeper = open('control', 'wb')");
        let state = "write('control', 'up'), os.read(control, 9), calls(), os.pread(gone.fileno(), 9, 0), numbers(), os.getcwd(), os.readlink('/proc/1/exe'), os.access('/', os.W_OK), read('/proc/1/comm')";
        let before = program.ask(state);
        for node in ["n2", "n3", "n1", "n2"] {
            must(&it.lab, &["move", "box", node]);
            program.does("pages[0] += 1; log.write(b'a')");
            until("it is on its overlay", || program.ask("kinds()") == "{'overlay'}");
            program.does("pages[0] += 1; log.write(b'b')");
            assert_eq!(program.ask(state), before, "{name} on {node}");
            assert_eq!(program.ask("fcntl.flock(open('log'), 6)"), "EAGAIN");
        }
        let read = "print(open('/tmp/log').read(), open('/dev/shm/pages').read())";
        assert_eq!(must(&it.lab, &["exec", "box", "python3", "-c", read]), "abababab 8\n");
    }
}
