//! The processes of a tree have the same files open many times, and change their tables while they move.

use super::plain::{KINDS, until_plain};
use super::{DATA, agent, listed, move_with_volume, sleeper, until_on};
use crate::file_root::does;
use crate::file_root::mapped_locks::{HELPERS, LOCKS, keeps_its_lock};
use crate::support::agent::Agent;
use crate::support::commands::must;
use crate::support::disks::Disks;
use crate::support::{Workshop, until};
use dunlin_lab::{Lab, Options};

#[test]
fn each_descriptor_of_a_tree_keeps_its_own_state() {
    let (lab, workshop) = (
        Lab::up("volume-tables", &Options::default()),
        Workshop::new("volume-tables"),
    );
    let _disks = Disks::new(&lab, [32; 3]);
    let mut parent = agent(&lab, "n1", &workshop, &[DATA]);
    does(
        &mut parent,
        &[
            "sys.dont_write_bytecode = True; import fcntl, tables",
            &format!("os.chdir('{DATA}'); tables.prepare()"),
            "shared, locked = os.open('0', os.O_RDONLY), open('locked', 'w+')",
            "memory = mmap.mmap(fd := os.memfd_create('memory'), os.write(fd, os.urandom(1 << 19)))",
        ],
    );
    let mut all = [parent.fork("in-volume"), parent.fork("in-root"), parent];
    does(&mut all[1], &["os.chdir('/disk'); tables.prepare()"]);
    does(
        &mut all[2],
        &["fcntl.lockf(locked, fcntl.LOCK_EX); os.set_inheritable(shared, True)"],
    );
    all.iter_mut().for_each(|it| does(it, &["tables.start()"]));
    let (content, mut offset) = (all[2].ask("hash(memory[:])"), 0);
    for node in ["n2", "n3", "n1"] {
        lab.move_tree(all[2].pid, node);
        for (one, is_parent) in all.iter_mut().zip([false, false, true]) {
            offset += 1;
            assert_eq!(one.ask("tables.wrong()"), "[]", "{node}");
            assert_eq!(one.ask("os.lseek(shared, 1, os.SEEK_CUR)"), offset.to_string());
            assert_eq!(one.ask("os.get_inheritable(shared)") == "True", is_parent);
            assert_eq!(
                one.ask("fcntl.lockf(locked, fcntl.LOCK_EX | fcntl.LOCK_NB)") == "None",
                is_parent
            );
            assert_eq!(one.ask("hash(memory[:])"), content);
        }
    }
}

/// A parent on n1 that works in the plain directory, and its child on n2. Each has its end of a socket pair as `a`.
fn pair_apart(lab: &Lab, workshop: &Workshop) -> (Agent, Agent) {
    let mut parent = Agent::start_detached(lab, workshop, "parent");
    does(&mut parent, &KINDS);
    does(&mut parent, &["a, b = socket.socketpair()"]);
    let mut child = parent.fork("child");
    does(&mut child, &["a = b"]);
    lab.move_process(child.pid, "n2");
    does(&mut parent, &[&format!("os.chdir('{DATA}'); log = open('log', 'w')")]);
    until_plain(&mut parent);
    (parent, child)
}

fn pass(from: &mut Agent, to: &mut Agent) {
    does(from, &["socket.send_fds(a, [b'.'], [fd])"]);
    does(to, &["fd, = socket.recv_fds(a, 1, 1)[1]"]);
}

/// The answers of both to one step each.
fn in_turn(one: &mut Agent, other: &mut Agent, step: &str) -> [String; 2] {
    let turn = |from: &mut Agent, to: &mut Agent| {
        let answer = from.ask(&format!("({step}, a.send(b'.'))[0]"));
        does(to, &["a.recv(1)"]);
        answer
    };
    [turn(one, other), turn(other, one)]
}

#[test]
fn a_passed_file_keeps_one_offset_wherever_its_users_and_its_volume_go() {
    let (lab, workshop) = (
        Lab::up("volume-passed", &Options::default()),
        Workshop::new("volume-passed"),
    );
    let _disks = Disks::new(&lab, [32; 3]);
    let owner = sleeper(&lab, "n1");
    let (mut parent, mut child) = pair_apart(&lab, &workshop);
    does(
        &mut parent,
        &["fd = os.open('file', os.O_RDWR | os.O_CREAT); os.pwrite(fd, bytes(range(200)), 0)"],
    );
    pass(&mut parent, &mut child);
    let mut offset = 0;
    let mut check = |parent: &mut Agent, child: &mut Agent, when: &str| {
        for step in ["os.read(fd, 1)[0]", "os.lseek(fd, 1, os.SEEK_CUR) - 1"] {
            assert_eq!(
                in_turn(parent, child, step),
                [offset, offset + 1].map(|it| it.to_string()),
                "{when}: {step}"
            );
            offset += 2;
        }
        in_turn(parent, child, "os.write(fd, b'x')");
        assert_eq!(parent.ask(&format!("os.pread(fd, 2, {offset})")), "b'xx'", "{when}");
        offset += 2;
    };
    check(&mut parent, &mut child, "in the plain directory");
    does(&mut parent, &["os.unlink('file')"]);
    move_with_volume(&lab, owner, "n2");
    check(&mut parent, &mut child, "after the volume has left");
    lab.move_verified(child.pid, "n3");
    check(&mut parent, &mut child, "after a move");
    move_with_volume(&lab, owner, "n1");
    check(&mut parent, &mut child, "after the volume has returned");
    does(&mut child, &["os.close(fd)"]);
    until_plain(&mut parent);
    pass(&mut parent, &mut child);
    lab.move_process(parent.pid, "n2");
    check(&mut parent, &mut child, "after a move from the plain directory");

    does(
        &mut child,
        &[&format!(
            "fd = os.open('{DATA}/log', os.O_RDWR); os.pwrite(fd, bytes([0, 1]), 0)"
        )],
    );
    pass(&mut child, &mut parent);
    assert_eq!(in_turn(&mut child, &mut parent, "os.read(fd, 1)[0]"), ["0", "1"]);
}

#[test]
fn a_passed_directory_is_listed_once_by_both() {
    let (lab, workshop) = (
        Lab::up("volume-listed", &Options::default()),
        Workshop::new("volume-listed"),
    );
    let _disks = Disks::new(&lab, [32; 3]);
    sleeper(&lab, "n1");
    let (mut parent, mut child) = pair_apart(&lab, &workshop);
    does(&mut parent, &["[os.mkdir(it) for it in 'abcde']; fd = os.open('.', 0)"]);
    pass(&mut parent, &mut child);
    // getdents64(2) with room for one entry.
    let entry = "libc.syscall(217, fd, room, 24) and room.raw[19:].split(bytes(1))[0].decode()";
    let mut names = [(); 4].map(|()| in_turn(&mut parent, &mut child, entry)).concat();
    names.sort();
    assert_eq!(names.concat().replace("''", " "), "'. .. a b c d e log'");
    assert_eq!(in_turn(&mut parent, &mut child, entry), ["0", "0"]);

    // A named pipe keeps the parent in the plain directory.
    does(&mut child, &["os.close(fd)"]);
    until_plain(&mut parent);
    does(
        &mut parent,
        &["os.mkfifo('a/pipe'); os.open('a/pipe', os.O_RDWR); os.lseek(fd, 0, 0)"],
    );
    pass(&mut parent, &mut child);
    assert!(child.ask("os.listdir(fd)").contains("busy"));
    does(&mut parent, &["os.close(fd)"]);
    assert_eq!(child.ask("len(os.listdir(fd))"), "6");
}

#[test]
fn a_mapping_keeps_its_lock_between_the_plain_directory_and_the_view() {
    let (lab, workshop) = (
        Lab::up("volume-kept", &Options::default()),
        Workshop::new("volume-kept"),
    );
    let _disks = Disks::new(&lab, [32; 3]);
    let (owner, mut holder) = (sleeper(&lab, "n1"), Agent::start_detached(&lab, &workshop, "holder"));
    does(&mut holder, &KINDS);
    does(&mut holder, &HELPERS);
    does(
        &mut holder,
        &[&format!("os.chdir('{DATA}'); log = open('log', 'w'); path = 'file'")],
    );
    let holds = ["file = open(path, 'w+b', 0); file.write(b'old'); start = maps()", LOCKS];
    until_plain(&mut holder);
    does(&mut holder, &holds);
    move_with_volume(&lab, owner, "n2");
    keeps_its_lock(&mut holder, "in the view");
    does(&mut holder, &holds);
    move_with_volume(&lab, owner, "n1");
    until_plain(&mut holder);
    keeps_its_lock(&mut holder, "in the plain directory");

    does(&mut holder, &holds);
    does(&mut holder, &["file.close()"]);
    must(&lab, &["move", &owner.to_string(), "n2"]);
    until("the volume names the lock", || {
        listed(&lab).to_string().contains("only by a mapping")
    });
    keeps_its_lock(&mut holder, "without a descriptor");
    until_on(&lab, "n2");
}
