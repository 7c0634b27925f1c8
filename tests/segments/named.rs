//! Files in /dev/shm, memfds and System V memory that several nodes use.

use super::{SIGKILL, is_served, printed, run, set_up, sharer};
use crate::support::agent::Agent;

/// One memory of each kind in the list `ms`. No size is a multiple of a page.
const KINDS: &str = "segment = shmget(9000); \
    ms = [shm_create('/one', 9000), mapped(os.memfd_create('two'), 9000), shmat(segment, 9000), mmap.mmap(-1, 9000)]";

/// Each agent writes the last byte of all memories, and all read it.
#[track_caller]
fn talk(agents: &mut [&mut Agent], round: usize) {
    for speaker in 0..agents.len() {
        let byte = 10 * round + speaker + 1;
        run(agents[speaker], &format!("for m in ms: m[-1] = {byte}"));
        for listener in agents.iter_mut() {
            assert_eq!(listener.ask("{m[-1] for m in ms}"), format!("{{{byte}}}"));
        }
    }
}

#[test]
fn a_process_leaves_memory_of_every_kind_and_returns() {
    let (lab, workshop) = set_up("named-kinds");
    let mut parent = sharer(&lab, "n1", &workshop, "parent");
    run(&mut parent, KINDS);
    let mut child = parent.fork("child");
    for (round, node) in ["n2", "n3", "n1"].into_iter().enumerate() {
        lab.move_process(child.pid, node);
        talk(&mut [&mut parent, &mut child], round);
        lab.signal_daemon(node, SIGKILL);
        lab.start_daemon(node);
        talk(&mut [&mut parent, &mut child], round + 10);
    }
    lab.until("an end", |_| {
        !is_served(&workshop) && parent.ask("attachments()") == "[2]"
    });
    talk(&mut [&mut parent, &mut child], 5);
    assert_eq!(child.ask("libc.shmdt(at(ms[2])), attachments()"), "(0, [1])");
    let mut other = sharer(&lab, "n2", &workshop, "other");
    lab.until("an empty node", |_| {
        other.ask("__import__('shutil').disk_usage('/dev/shm').used, attachments()") == "(0, [])"
    });
}

#[test]
fn new_mappings_and_new_processes_see_the_same_memory() {
    let (lab, workshop) = set_up("named-anew");
    let mut parent = sharer(&lab, "n1", &workshop, "parent");
    run(&mut parent, KINDS);
    let mut child = parent.fork("child");
    lab.move_process(child.pid, "n2");
    let mappings = [
        "mapped(shm_open('/one'))",
        "mapped(os.open('/dev/shm/one', os.O_RDWR), flags=1 | mmap.MAP_POPULATE)",
        "mapped(shm_open('/one', os.O_RDONLY), protection=1)",
        "in_thread(lambda: mapped(shm_open('/one')))",
        "shmat(segment, 9000, 0o10000)",
        "shmat(segment, 9000)",
    ];
    for (n, mapping) in mappings.into_iter().enumerate() {
        run(&mut child, &format!("new = {mapping}"));
        for byte in [n + 1, n + 101] {
            run(&mut parent, &format!("for m in ms: m[0] = {byte}"));
            assert_eq!(child.ask("new[0]"), byte.to_string(), "{mapping}");
        }
    }
    assert_eq!(child.ask("[libc.shmdt(at(new)) for _ in range(2)]"), "[0, -1]");

    // Whoever may read the file can fill its holes with zeros. The others must not see those.
    run(&mut parent, "ms[0][5000] = 7");
    run(&mut child, "mapped(shm_open('/one', os.O_RDONLY), flags=2)[5000]");
    assert_eq!(child.ask("ms[0][5000]"), "7");

    // A fork waits for the daemon once for each segment, while pages come and go.
    child.send("while not ms[3][1]: [m.__setitem__(9, m[4096]) for m in ms]");
    run(
        &mut parent,
        "for n in range(100): [m.__setitem__(4096, n) for m in ms]; os.waitpid(fork_leaving(0), 0)",
    );
    run(&mut parent, "ms[3][1] = 1");
    assert_eq!(child.answer(), "done");

    run(&mut child, "os.write(shm_open('/one'), b'x')");
    assert_eq!(parent.ask("chr(ms[0][0])"), "'x'");
}

#[test]
fn names_are_found_from_every_node() {
    let (lab, workshop) = set_up("named-found");
    let [mut one, mut two, mut three] = ["n1", "n2", "n3"].map(|node| sharer(&lab, node, &workshop, node));
    assert!(two.ask("shm_open('/one')").starts_with("FileNotFoundError"));
    run(
        &mut one,
        "segment = shmget(9000); ms = [shm_create('/one', 9000), shmat(segment, 9000)]",
    );
    assert!(two.ask("shm_create('/one', 1)").starts_with("FileExistsError"));
    let segment = one.ask("segment");
    for agent in [&mut two, &mut three] {
        run(
            agent,
            &format!("ms = [mapped(shm_open('/one')), shmat({segment}, 9000)]"),
        );
    }
    talk(&mut [&mut one, &mut two, &mut three], 0);

    // A name that one node removes is free on all, and the memory stays.
    assert_eq!(three.ask("libc.shm_unlink(b'/one')"), "0");
    assert!(one.ask("shm_open('/one')").starts_with("FileNotFoundError"));
    assert_eq!(two.ask("shm_create('/one', 9000)[-1]"), "0");
    talk(&mut [&mut one, &mut two, &mut three], 1);

    run(&mut one, "s = c_void_p(libc.sem_open(b'/turn', os.O_CREAT, 0o600, 0))");
    one.send("libc.sem_wait(s)");
    assert_eq!(two.ask("libc.sem_post(c_void_p(libc.sem_open(b'/turn', 0)))"), "0");
    assert_eq!(one.answer(), "0");

    // Of two nodes that create the same names at once, exactly one gets each.
    let create = "sum(libc.shm_open(b'/%d' % n, os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o600) >= 0 for n in range(50))";
    one.send(create);
    two.send(create);
    assert_eq!(
        [one, two]
            .map(|agent| agent.answer().parse::<u32>().unwrap())
            .iter()
            .sum::<u32>(),
        50
    );
}

#[test]
fn no_user_gets_more_rights_to_memory_than_on_one_machine() {
    let (lab, workshop) = set_up("named-rights");
    let [mut owner, mut other] = ["n1", "n2"].map(|node| sharer(&lab, node, &workshop, node));
    run(
        &mut owner,
        "segment = shmget(9000); m = shm_create('/one', 9000, 0o644)",
    );
    run(
        &mut other,
        "exec('def as_nobody(work):\\n os.seteuid(65534)\\n try: work()\\n finally: os.seteuid(0)')",
    );
    let attach = format!("shmat({}, 9000)", owner.ask("segment"));
    // First the node that has the memory checks the rights, and then the one with the replica.
    for _ in 0..2 {
        for attempt in [
            "shm_open('/one')",
            "mapped(shm_open('/one', os.O_RDONLY), protection=1)",
            &attach,
        ] {
            let answer = other.ask(&format!("as_nobody(lambda: {attempt})"));
            assert!(answer.starts_with("PermissionError"), "{attempt}: {answer}");
        }
        run(&mut other, &format!("mapped(shm_open('/one')); {attach}"));
    }
}

#[test]
fn what_paging_cannot_serve_is_an_obstacle() {
    let (lab, workshop) = super::set_up_native("named-refused", &["n1"]);
    let mut parent = sharer(&lab, "n1", &workshop, "parent");
    run(&mut parent, "fd = os.memfd_create('one'); m = mapped(os.dup(fd), 9000)");
    let mut child = parent.fork("child");
    run(&mut child, "os.close(fd)");
    let child = child.pid;
    for (open, named) in [
        ("fd", "memfd:one"),
        ("os.open('/dev/shm/other', os.O_CREAT | os.O_DIRECT)", "O_DIRECT"),
    ] {
        run(&mut parent, &format!("fd = {open}"));
        for command in ["can-move", "move"] {
            let refusal = printed(&lab, &[command, &child.to_string(), "n2"]);
            assert!(refusal.contains(named) && refusal.contains("--tree"), "{refusal}");
        }
        run(&mut parent, "os.close(fd)");
    }
    lab.move_process(child, "n2");
    run(&mut parent, "vast = mapped(os.memfd_create('vast'), 1 << 45)");
    let refusal = printed(&lab, &["move", &parent.fork("last").pid.to_string(), "n2"]);
    assert!(refusal.contains("this node shares at most"), "{refusal}");
}

#[test]
fn large_memory_with_a_name_follows_on_demand() {
    let (lab, workshop) = set_up("named-large");
    let mut program = sharer(&lab, "n1", &workshop, "one");
    run(
        &mut program,
        "n = 17 << 20; ms = [shm_create('/one', n), mapped(os.memfd_create('two'), n), shmat(shmget(n), n)]",
    );
    run(&mut program, "for m in ms: m[:] = random.randbytes(n)");
    let digests = "[hashlib.sha256(m).hexdigest() for m in ms]";
    let before = program.ask(digests);
    // A copy would be sent again in the freeze, because each of its blocks changes all the time.
    let stop = workshop.path("stop");
    run(&mut program, "old = [bytes(m[::1 << 16]) for m in ms]");
    program.send(&format!("while not os.path.exists({stop:?}): [m.__setitem__(slice(0, n, 1 << 16), random.randbytes(n >> 16)) for m in ms]; time.sleep(0.001)"));
    assert!(lab.move_process(program.pid, "n2").essence_bytes < 4 << 20);
    workshop.file("stop", "");
    assert_eq!(program.answer(), "done");
    run(
        &mut program,
        "for m, bytes_before in zip(ms, old): m[::1 << 16] = bytes_before",
    );
    assert_eq!(program.ask(digests), before);
    lab.until("an end", |_| {
        !is_served(&workshop) && program.ask("attachments()") == "[1]"
    });
    assert_eq!(program.ask("open('/dev/shm/one', 'rb').read() == ms[0]"), "True");
}
