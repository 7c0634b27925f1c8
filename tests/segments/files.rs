//! The placeholders of nodes without the shm service, files that move as a copy, and the names of semaphores.

use super::{SIGKILL, printed, run, set_up, set_up_native, sharer};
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

#[track_caller]
fn lists(lab: &Lab, agent: &mut Agent, names: &str) {
    lab.until(names, |_| agent.ask("sorted(os.listdir('/dev/shm'))") == names);
}

#[test]
fn a_file_is_listed_renamed_and_removed_on_every_node() {
    let (lab, workshop) = set_up_native("files-listed", ALL);
    let [mut one, mut two, mut three] = agents(&lab, &workshop);
    run(&mut one, "sh('echo text | tee a b c; chown 7:8 a; chmod 640 a')");
    lab.until("the attributes", |_| {
        two.ask("sh('stat -c %s,%u,%g,%a,%b a')") == "'5,7,8,640,0'"
    });
    lists(&lab, &mut two, "['a', 'b', 'c']");
    assert_eq!(two.ask("libc.shm_unlink(b'/a'), libc.shm_open(b'/a', 0, 0)"), "(0, -1)");
    assert_eq!(one.ask("sh('echo *')"), "'b c'");

    // The next daemon finds out what was done without one.
    lab.signal_daemon("n2", SIGKILL);
    run(
        &mut two,
        "os.unlink('/dev/shm/b'); os.rename('/dev/shm/c', '/dev/shm/d')",
    );
    lab.start_daemon("n2");
    for agent in [&mut one, &mut two, &mut three] {
        lists(&lab, agent, "['d']");
    }
    assert_eq!(one.ask("sh('cat d; rm d')"), "'text'");
    assert_eq!(two.ask("shm_create('/d', 1)[0], libc.shm_unlink(b'/d')"), "(0, 0)");
    lists(&lab, &mut three, "[]");
}

#[test]
fn a_file_that_nobody_maps_is_read_and_written_on_every_node() {
    let (lab, workshop) = set_up_native("files-written", ALL);
    let [mut one, mut two, mut three] = agents(&lab, &workshop);
    run(&mut one, "sh('seq 100000 > a')");
    lists(&lab, &mut two, "['a']");
    lists(&lab, &mut three, "['a']");
    assert_eq!(two.ask("sh('echo 100001 >> a')"), "''");
    let copy = workshop.path("copy").display().to_string();
    assert_eq!(
        three.ask(&format!("sh('cp a {copy}; seq 100001 | cmp - {copy}')")),
        "''"
    );
    lists(&lab, &mut one, "['a']");
    assert_eq!(one.ask("sh('seq 100001 | cmp - a')"), "''");
    assert!(!printed(&lab, &["events"]).contains("through a descriptor"));
}

#[test]
fn a_placeholder_is_never_read_as_zeros() {
    let (lab, workshop) = set_up_native("files-waits", ALL);
    let [mut one, mut two, _] = agents(&lab, &workshop);
    run(&mut one, "sh('echo text | tee a b')");
    lists(&lab, &mut two, "['a', 'b']");
    let refusal = two.ask("sh('setpriv --reuid 7 cat a')");
    assert!(refusal.contains("not permitted"), "{refusal}");
    assert_eq!(
        two.ask("bytes(mapped(os.open('/dev/shm/b', 0), flags=2))"),
        r"b'text\n'"
    );

    lab.signal_daemon("n2", SIGKILL);
    run(
        &mut two,
        "cat = subprocess.Popen(['cat', '/dev/shm/a'], stdout=-1, env={})",
    );
    run(
        &mut two,
        "while 'notify' not in open(f'/proc/{cat.pid}/wchan').read(): assert cat.poll() is None",
    );
    lab.start_daemon("n2");
    assert_eq!(two.ask("cat.stdout.read()"), r"b'text\n'");
}

#[test]
fn reads_see_what_another_node_writes_to_its_mapping() {
    let (lab, workshop) = set_up_native("files-read", ALL);
    let [mut one, mut two, mut three] = agents(&lab, &workshop);
    run(&mut one, "n = 8 << 12; m = shm_create('/a', n); m[:] = b'x' * n");
    lists(&lab, &mut two, "['a']");
    lists(&lab, &mut three, "['a']");
    run(
        &mut two,
        "m = mapped(os.open('/dev/shm/a', os.O_RDWR)); m[5000] = ord('y')",
    );
    for agent in [&mut one, &mut two, &mut three] {
        run(agent, "fd = os.open('/dev/shm/a', 0)");
    }
    for (byte, read) in [
        (1, "os.pread(fd, 1, 5000)[0]"),
        (2, "os.read(fd, 5001)[-1]"),
        (3, "os.preadv(fd, [b := bytearray(1)], 5000) and b[0]"),
    ] {
        run(&mut two, &format!("m[5000] = {byte}"));
        assert_eq!([one.ask(read), three.ask(read)], [byte; 2].map(|byte| byte.to_string()));
    }

    // The writer takes each page away again as soon as it can.
    one.send("while m[1] != 1: m[::4096] = b'z' * 8");
    let zeros = "sum(os.pread(fd, 1 << 20, 0).count(0) for _ in range(40))";
    three.send(zeros);
    assert_eq!([two.ask(zeros), three.answer()], ["0", "0"]);
    run(&mut two, "m[1] = 1");
    assert_eq!(one.answer(), "done");
    assert!(three.ask("open('/dev/shm/a', 'w')").starts_with("PermissionError"));
    assert!(!printed(&lab, &["events"]).contains("through a descriptor"));
}

#[test]
fn a_file_that_moves_takes_the_place_of_its_placeholder() {
    let (lab, workshop) = set_up_native("files-moved", ALL);
    let [mut one, mut two, mut three] = agents(&lab, &workshop);
    run(&mut one, "f = open('/dev/shm/a', 'wb', 0); f.write(b'one')");
    lists(&lab, &mut two, "['a']");
    lab.move_process(one.pid, "n2");
    run(&mut one, "f.write(b' two'); f.close()");
    assert_eq!(two.ask("sh('cat a')"), "'one two'");
    lab.until("the new size", |_| three.ask("sh('stat -c %s a')") == "'7'");
    assert_eq!(three.ask("sh('cat a')"), "'one two'");
}

#[test]
fn nodes_that_create_a_semaphore_at_once_get_the_same_one() {
    let (lab, workshop) = set_up_native("files-semaphores", &["n2"]);
    let [mut one, mut two, _] = agents(&lab, &workshop);
    for count in [
        "sum(libc.sem_open(b'/a%d' % n, os.O_CREAT | os.O_EXCL, 0o600, 1) != 0 for n in range(20))",
        "sum(libc.sem_trywait(c_void_p(libc.sem_open(b'/b%d' % n, os.O_CREAT, 0o600, 1))) == 0 for n in range(20))",
    ] {
        one.send(count);
        two.send(count);
        let counts = [one.answer(), two.answer()].map(|count| count.parse::<u32>().unwrap());
        assert_eq!(counts[0] + counts[1], 20, "{count}");
    }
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
fn nodes_with_and_without_the_service_use_each_others_files() {
    let (lab, workshop) = set_up_native("files-mixed", &["n2"]);
    let [mut one, mut two, _] = agents(&lab, &workshop);
    run(&mut one, "sh('echo served >a')");
    run(&mut two, "sh('echo native | tee b c d')");
    lists(&lab, &mut one, "['a', 'b', 'c', 'd']");
    lists(&lab, &mut two, "['a', 'b', 'c', 'd']");
    assert_eq!(two.ask("sh('cat a')"), "'served'");
    // The shell would not tell the error of a write.
    let append = r"sh('rm c; mv d e'), open('/dev/shm/b', 'ab', 0).write(b'more\n'), sh('cat b')";
    assert_eq!(one.ask(append), r"('', 5, 'native\nmore')");
    lists(&lab, &mut two, "['a', 'b', 'e']");

    run(&mut two, "m = shm_create('/m', 9000); m[0] = 1");
    assert!(one.ask("shm_create('/m', 1)").starts_with("FileExistsError"));
    run(&mut one, "fd = shm_open('/m'); os.pwrite(fd, b'2', 1)");
    assert_eq!([one.ask("os.read(fd, 2)"), two.ask("bytes(m[:2])")], [r"b'\x012'"; 2]);
    assert!(one.ask("os.ftruncate(fd, 9001)").contains("busy"));
    let refusal = printed(&lab, &["move", &one.pid.to_string(), "n2"]);
    assert!(refusal.contains("the destination has no shm service"), "{refusal}");
    run(&mut two, "os.write(shm_open('/m'), b'x')");
    lab.until("a warning", |_| {
        printed(&lab, &["events"]).contains("/dev/shm/m through a descriptor")
    });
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
