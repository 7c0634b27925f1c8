//! Nodes without the shm service, files that move as a copy, and the names of semaphores.

use super::{printed, run, set_up, set_up_native, sharer};
use crate::support::agent::Agent;
use dunlin_lab::Lab;

const ALL: &[&str] = &["n1", "n2", "n3"];

/// Starts an agent on each node. Its function `sh` runs a shell in /dev/shm.
pub(super) fn agents(lab: &Lab, workshop: &crate::support::Workshop) -> [Agent; 3] {
    ["n1", "n2", "n3"].map(|node| {
        let mut agent = sharer(lab, node, workshop, node);
        run(
            &mut agent,
            "import subprocess; sh = lambda line: subprocess.getoutput('umask 22; cd /dev/shm; ' + line)",
        );
        agent
    })
}

#[test]
fn the_users_of_a_file_in_a_native_nest_are_not_parted() {
    let (lab, workshop) = set_up_native("files-together", ALL);
    let [mut parent, mut two, _] = agents(&lab, &workshop);
    run(&mut parent, "m = shm_create('/a', 9000); m[0] = 1");
    let mut child = parent.fork("child");
    for command in ["can-move", "move"] {
        let refusal = printed(&lab, &[command, &child.pid.to_string(), "n2"]);
        assert!(
            refusal.contains("/dev/shm/a") && refusal.contains("native nest"),
            "{refusal}"
        );
    }
    for flags in ["os.O_RDWR", "os.O_RDWR | os.O_CREAT"] {
        let refusal = two.ask(&format!("shm_open('/a', {flags})"));
        assert!(refusal.contains("busy"), "{flags}: {refusal}");
    }
    assert!(two.ask("shm_create('/a', 1)").starts_with("FileExistsError"));

    lab.move_tree(parent.pid, "n2");
    run(&mut two, "fd = shm_open('/a'); os.pwrite(fd, b'2', 1); os.close(fd)");
    assert_eq!(child.ask("bytes(m[:2])"), r"b'\x012'");

    // Nobody can open a file without a name.
    run(&mut parent, "os.unlink('/dev/shm/a')");
    lab.move_process(child.pid, "n3");
    run(&mut child, "m[0] = 3");
    assert_eq!(parent.ask("m[0]"), "3");
}

#[test]
fn one_of_two_nodes_creates_a_semaphore() {
    let (lab, workshop) = set_up_native("files-semaphores", &["n2"]);
    let [mut one, mut two, _] = agents(&lab, &workshop);
    let count = "sum(libc.sem_open(b'/a%d' % n, os.O_CREAT | os.O_EXCL, 0o600, 1) != 0 for n in range(20))";
    one.send(count);
    two.send(count);
    let counts = [one.answer(), two.answer()].map(|count| count.parse::<u32>().unwrap());
    assert_eq!(counts[0] + counts[1], 20);
}

#[test]
fn a_large_file_moves_with_its_descriptor() {
    let (lab, workshop) = set_up("files-large");
    let mut program = sharer(&lab, "n1", &workshop, "one");
    // `DUNLIN_FILE_MIB=1500` makes it larger than a frame.
    let mib = std::env::var("DUNLIN_FILE_MIB").unwrap_or("260".into());
    run(
        &mut program,
        "import zlib; fd = shm_open('/a', os.O_RDWR | os.O_CREAT); block = random.randbytes(1 << 20)",
    );
    run(
        &mut program,
        &format!("for n in range({mib}): os.write(fd, b'%d' % n + block)"),
    );
    run(&mut program, "m = mmap.mmap(fd, 0)");
    let state = "zlib.crc32(m), os.pread(fd, 9, len(m) - 5), os.fstat(fd).st_mtime_ns";
    let before = program.ask(state);
    let report = lab.move_process(program.pid, "n2");
    println!("{report:?}");
    assert!(report.essence_bytes < 4 << 20);
    assert_eq!(program.ask(state), before);
}

#[test]
fn nodes_with_and_without_the_service_share_no_file() {
    let (lab, workshop) = set_up_native("files-mixed", &["n2"]);
    let [mut one, mut two, _] = agents(&lab, &workshop);
    run(&mut two, "sh('echo native >b')");
    for call in ["open('/dev/shm/b', 'ab')", "os.unlink('/dev/shm/b')"] {
        assert!(one.ask(call).contains("busy"), "{call}");
    }
    assert_eq!(two.ask("sh('cat b')"), "'native'");

    run(&mut one, "m = shm_create('/a', 9000)");
    assert!(two.ask("shm_open('/a')").contains("busy"));
    let child = one.fork("child").pid;
    let refusal = printed(&lab, &["move", &child.to_string(), "n2"]);
    assert!(refusal.contains("needs a node with the shm service"), "{refusal}");
    lab.move_process(child, "n3");
}

/// A copy in another directory could not become a segment.
#[test]
fn a_deleted_file_is_in_dev_shm_after_each_move() {
    let (lab, workshop) = set_up("files-deleted");
    let mut program = sharer(&lab, "n1", &workshop, "one");
    run(
        &mut program,
        "fd = shm_open('/a', os.O_RDWR | os.O_CREAT); os.unlink('/dev/shm/a')",
    );
    for node in ["n2", "n3", "n1"] {
        lab.move_process(program.pid, node);
        assert_eq!(
            program.ask("os.fstat(fd).st_dev == os.stat('/dev/shm').st_dev"),
            "True",
            "{node}"
        );
    }
}
