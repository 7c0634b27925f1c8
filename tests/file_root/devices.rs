//! Each file system of a file root has a device number of its own on other nodes.

use super::identities::NUMBERS;
use super::{Apart, does};
use crate::support::{agent::Agent, program, until};
use dunlin_lab::harness::request;
use dunlin_proto::ids::Pid;

/// A new program tells which of these paths have equal devices.
const GROUPS: &str = "(lambda all: [all.index(it) for it in all])(os.popen('stat -c %d . top/a top/a/in top/b again top/a/back').readlines())";

#[test]
fn programs_stop_at_the_mounts_of_their_first_node() {
    let it = Apart::new("root-devices");
    it.at_home(
        "new() { mkdir -p $1; mount -t tmpfs none $1; }; new top/a; new top/a/in; new top/b; new idle; \
         mkdir again plain top/a/back; mount --bind top/b again; mount --bind plain top/a/back; touch top/file top/b/file",
    );
    let mut first = it.agent("first");
    assert_eq!(first.ask(GROUPS), "[0, 1, 2, 3, 3, 0]");
    it.lab.move_process(first.pid, "n2");
    assert_eq!(first.ask(GROUPS), "[0, 1, 2, 3, 3, 0]");
    does(&mut first, &["os.system('rm -rf --one-file-system top 2>/dev/null')"]);
    assert_eq!(it.at_home("find top -type f"), "top/b/file\n");

    // The view keeps no mount busy, and gets the new ones.
    it.at_home("umount idle; touch idle/below; mkdir late; mount -t tmpfs none late; touch late/file");
    until("the view has followed", || {
        first.ask("os.popen('find . -xdev -type f').read()") == "'./idle/below\\n'"
    });

    // The lookup of an old name takes a mount off. It comes back with the same pages.
    let map = |name| format!("f = open('{name}/b/file', 'r+b'); f.truncate(1); {name} = mmap.mmap(f.fileno(), 0)");
    does(&mut first, &[&map("top")]);
    it.at_home("mv top renamed");
    until("the mount has followed", || {
        first.ask("os.path.exists('top'), os.path.ismount('renamed/b')") == "(False, True)"
    });
    does(&mut first, &[&map("renamed"), "renamed[0]", "top[0] = 7"]);
    assert_eq!(first.ask("renamed[0]"), "7");

    // Beside a sandbox, the view makes no mount. Those that the sandbox has too would follow a rename.
    does(
        &mut first,
        &["os.popen('exec unshare -m sh -c \"umount -l renamed/a renamed/b; echo; exec sleep infinity\"').readline()"],
    );
    does(&mut first, &["untouched = open('renamed/b/later', 'w+b')"]);
    it.at_home("mv renamed lost");
    until("the old name is gone", || {
        first.ask("os.path.exists('renamed')") == "False"
    });
    // The mount follows if the daemon has happened to look before the sandbox's umount, or to meet the new name first.
    if first.ask("os.path.ismount('lost/b')") == "True" {
        println!("the mount has followed");
        does(&mut first, &[&map("lost"), "lost[0]", "top[0] = 9"]);
        assert_eq!(first.ask("lost[0]"), "9");
    } else {
        for name in ["file", "later"] {
            let opened = first.ask(&format!("open('lost/b/{name}', 'r+b')"));
            assert!(opened.contains("busy"), "{name}: {opened}");
        }
    }
    does(&mut first, &["untouched.close(); os.remove('lost/b/later')"]);
    does(&mut first, &["os.system('rm -rf --one-file-system lost 2>/dev/null')"]);
    assert_eq!(it.at_home("find lost -type f"), "lost/b/file\n");
}

#[test]
fn subvolumes_keep_their_numbers_and_are_not_entered_unnoticed() {
    let it = Apart::new("root-subvolumes");
    it.at_home(
        "PATH=$PATH:/usr/sbin; truncate -s 128M image; mkfs.btrfs -q image 2>&1; mkdir disk; mount -o loop image disk; \
         cd disk; mkdir top; for new in top/a top/b; do btrfs subvolume create $new; touch $new/file; done; touch top/file; \
         btrfs subvolume create top/empty",
    );
    let mut agent = it.agent("agent");
    let look = "[numbers(name) for name in '. file .. ../file ../b ../b/file ../..'.split()]";
    does(&mut agent, &["os.chdir('disk/top/a')", NUMBERS, look]);
    let before = agent.ask(look);
    for node in ["n2", "n3", "n1", "n2"] {
        it.lab.move_process(agent.pid, node);
        assert_eq!(agent.ask(look), before, "{node}");
    }

    // A new program has no shim.
    let mut says = |line: &str| agent.ask(&format!("os.popen('cd ../..; {line} 2>&1').read()"));
    assert_eq!(says("ls top/b/file"), "'top/b/file\\n'");
    for line in [
        "du -sx top",
        "tar --one-file-system -cf all top",
        "find top",
        "rm -rf --one-file-system top",
    ] {
        let said = says(line);
        assert!(said.contains("top/a") && said.contains("top/b"), "{line}: {said}");
    }
    assert_eq!(it.at_home("cd disk/top; find -type f | sort"), "./a/file\n./b/file\n");
    assert_eq!(it.at_home("ls disk/top"), "a\nb\nempty\n");

    // It gets one when it comes home.
    let (script, workshop) = (program("agent.py"), it.workshop.path(""));
    let start = format!("os.spawnl(os.P_NOWAIT, '/usr/bin/python3', 'python3', {script:?}, {workshop:?}, 'late')");
    let pid = Pid(agent.ask(&start).parse().unwrap());
    let (mut late, look) = (
        Agent::attach(&it.workshop, "late", pid),
        "numbers('.'), numbers('file')",
    );
    does(&mut late, &[NUMBERS, look]);
    let before = late.ask(look);
    for node in ["n1", "n3"] {
        it.lab.move_process(pid, node);
        assert_eq!(late.ask(look), before, "{node}");
    }
}

#[test]
fn what_a_program_has_of_another_file_system_moves() {
    let it = Apart::new("root-devices-held");
    it.at_home("mkdir other; mount -t tmpfs none other");
    let [mut server, mut near] = ["server", "near"].map(|name| it.agent(name));
    let enter = "import socket; os.chdir('other'); here = os.getcwd(); top = os.stat('.')";
    does(&mut near, &[enter]);
    does(
        &mut server,
        &[
            enter,
            "gone = open('gone', 'w+b', 0); os.unlink('gone')",
            "f = open('mapped', 'w+b'); f.truncate(2); m = mmap.mmap(f.fileno(), 0)",
            "door = socket.socket(socket.AF_UNIX); door.bind('door'); door.listen()",
        ],
    );
    let call = "c = socket.socket(socket.AF_UNIX); c.connect('door'); c.send(b'x'); c.close()";
    for node in ["n2", "n3", "n1"] {
        it.lab.move_process(server.pid, node);
        does(
            &mut server,
            &[&format!("gone.write(b'{node}'); m[:] = b'{node}'; m.flush()")],
        );
        assert_eq!(it.at_home("cat other/mapped"), node);
        let same = "os.getcwd() == here, os.stat('.').st_dev == os.stat(gone.fileno()).st_dev != os.stat('..').st_dev";
        assert_eq!(server.ask("os.path.samestat(top, os.stat('.'))"), "True", "{node}");
        assert_eq!(server.ask(same), "(True, True)", "{node}");
        does(&mut near, &[call]);
        assert_eq!(server.ask("door.accept()[0].recv(1)"), "b'x'", "{node}");
        does(&mut server, &[call]);
        assert_eq!(server.ask("door.accept()[0].recv(1)"), "b'x'", "{node}");
        if node == "n2" {
            it.lab.signal_daemon(node, 9);
            it.lab.start_daemon(node);
        }
    }
    assert_eq!(server.ask("os.pread(gone.fileno(), 9, 0)"), "b'n2n3n1'");
}

#[test]
fn open_files_keep_the_numbers_that_no_rule_for_a_device_keeps() {
    const LOOK: &str = "[(numbers(it.name), os.fstat(it.fileno())[1:3]) for it in files]";
    let it = Apart::new("root-devices-open");
    // A view has no mount of a single file, and tags all but the first mount of one.
    it.at_home(
        "mkdir memory; mount -t tmpfs none memory; touch memory/one memory/many single; mount --bind memory/one single; \
         for name in a b c d; do mkdir $name; mount --bind memory $name; done",
    );
    let mut agent = it.agent("agent");
    let opens = "files = [open(it) for it in 'single a/many b/many c/many d/many'.split()]";
    does(&mut agent, &[NUMBERS, opens]);
    let before = agent.ask(LOOK);
    for node in ["n2", "n3", "n1", "n2"] {
        it.lab.move_process(agent.pid, node);
        assert_eq!(agent.ask(LOOK), before, "{node}");
    }

    // A program that was executed in the view knows the tags.
    let (script, workshop) = (program("agent.py"), it.workshop.path(""));
    let start = format!("os.spawnl(os.P_NOWAIT, '/usr/bin/python3', 'python3', {script:?}, {workshop:?}, 'late')");
    let pid = Pid(agent.ask(&start).parse().unwrap());
    let mut late = Agent::attach(&it.workshop, "late", pid);
    does(&mut late, &[NUMBERS, opens]);
    let refusal = format!("{:?}", it.lab.move_as(request(pid, "n1")));
    assert!(refusal.contains("open under two mounts"), "{refusal}");
    does(&mut late, &["del files[1:4]"]);
    let before = late.ask(LOOK);
    for node in ["n1", "n3"] {
        it.lab.move_process(pid, node);
        assert_eq!(late.ask(LOOK), before, "{node}");
    }
}

#[test]
fn an_open_directory_does_not_move_to_a_view_that_lacks_its_mount() {
    let it = Apart::new("root-devices-lacking");
    let [mut first, mut walker] = ["first", "walker"].map(|name| it.agent(name));
    it.lab.move_process(first.pid, "n2");
    // Beside a sandbox, the view makes no mount.
    does(
        &mut first,
        &["os.popen('exec unshare -m sh -c \"echo; exec sleep infinity\"').readline()"],
    );
    it.at_home("mkdir late; mount -t tmpfs none late");
    does(&mut walker, &["fd = os.open('late', 0); before = os.fstat(fd)"]);
    let refusal = format!("{:?}", it.lab.move_as(request(walker.pid, "n2")));
    assert!(
        refusal.contains("own/late") && refusal.contains("another device number"),
        "{refusal}"
    );
    it.lab.move_process(walker.pid, "n3");
    assert_eq!(walker.ask("os.path.samestat(before, os.fstat(fd))"), "True");
    does(&mut walker, &["os.close(fd)"]);
    it.lab.move_process(walker.pid, "n2");
}
