//! read(2), write(2) and the size of a file in /dev/shm that several nodes use.

use super::directory::at_once;
use super::files::agents;
use super::{SIGKILL, is_served, printed, run, set_up, sharer};
use crate::support::program;
use std::process::Command;

#[test]
fn descriptors_and_mappings_of_all_nodes_agree_while_the_size_changes() {
    let (lab, workshop) = set_up("shm-agree");
    let mut all = agents(&lab, &workshop);
    for agent in &mut all {
        run(
            agent,
            "fd = shm_open('/f', os.O_RDWR | os.O_CREAT); m = view(libc.mmap(None, 1 << 23, 3, 1, fd, 0), 1 << 23)",
        );
        run(
            agent,
            &format!("plain = os.open({:?}, os.O_RDWR | os.O_CREAT)", workshop.path("plain")),
        );
    }
    let changes = [
        "os.ftruncate(it, 5000)",
        "os.pwrite(it, b'a' * 9000, 100)",
        "mmap.mmap(it, 0)[4000:4200] = b'b' * 200",
        "os.pwrite(it, bytes(range(255)) * 9000, 70000)",
        "os.ftruncate(it, 4100)",
        "os.posix_fallocate(it, 0, 80000)",
        "g = mmap.mmap(it, 0); g.resize(6 << 20); g[-1] = 9; g.close()",
        "checked(libc.fallocate(it, 3, c_long(200), c_long(3850)))",
        "os.ftruncate(it, 0); os.pwrite(it, b'end', 4098)",
    ];
    let agrees = "os.pread(fd, 1 << 23, 0) == os.pread(plain, 1 << 23, 0) == m[:os.fstat(fd).st_size].tobytes()";
    for (turn, change) in changes.into_iter().enumerate() {
        run(&mut all[turn % 3], &format!("for it in fd, plain: {change}"));
        if turn == 3 {
            lab.signal_daemon("n1", SIGKILL);
            lab.start_daemon("n1");
        }
        assert_eq!(at_once(&mut all, agrees), ["True"; 3], "{change}");
    }
    let [one, two, mut three] = all;
    let modified = three.ask("os.fstat(fd).st_mtime_ns");
    [one, two].iter().for_each(|agent| lab.kill(agent.pid, SIGKILL));
    lab.until("an end", |_| !is_served(&workshop));
    assert_eq!(
        three.ask(&format!("{agrees}, os.fstat(fd).st_mtime_ns")),
        format!("(True, {modified})")
    );
}

#[test]
fn a_direct_read_reaches_memory_that_another_node_keeps_taking() {
    let (lab, workshop) = set_up("shm-direct");
    let mut parent = sharer(&lab, "n1", &workshop, "parent");
    run(
        &mut parent,
        "size = 1 << 20; m = view(libc.mmap(None, size, 3, 0x21, -1, 0), size)",
    );
    let mut child = parent.fork("child");
    lab.move_process(child.pid, "n2");
    // The directory of a lab may be in memory.
    run(
        &mut parent,
        "fd = os.open('/var/tmp', os.O_TMPFILE | os.O_RDWR); os.write(fd, b'a' * size + b'b' * size); os.fsync(fd); \
         fd = os.open(f'/proc/self/fd/{fd}', os.O_DIRECT)",
    );
    // MADV_POPULATE_READ and MADV_POPULATE_WRITE fetch the pages, and change nothing.
    for advice in [22, 23] {
        run(
            &mut child,
            &format!(
                "stop = threading.Event(); taker = threading.Thread(target=lambda: \
                 [libc.madvise(at(m), size, {advice}) for _ in iter(lambda: stop.wait(0.0002), True)]); taker.start()"
            ),
        );
        for (half, letter) in [(0, 'a'), (1, 'b')].repeat(50) {
            assert_eq!(
                parent.ask(&format!("os.preadv(fd, [m], {half} * size) == size")),
                "True"
            );
            assert_eq!(
                child.ask(&format!("size - bytes(m).count(b'{letter}')")),
                "0",
                "{advice}"
            );
        }
        run(&mut child, "stop.set(); taker.join()");
    }
}

#[test]
fn appends_of_all_nodes_survive_the_deaths_of_daemons() {
    let (lab, workshop) = set_up("shm-appends");
    let (mut all, stop) = (agents(&lab, &workshop), workshop.path("stop"));
    assert_eq!(
        at_once(&mut all, "log = open('/dev/shm/log', 'ab', 0); n = 0"),
        ["done"; 3]
    );
    let mut reader = sharer(&lab, "n3", &workshop, "reader");
    run(&mut reader, "log = open('/dev/shm/log', 'rb', 0); text = b''");
    for agent in &mut all {
        agent.send(&format!(
            "while not os.path.exists({stop:?}): log.write(b'%d %500d\\n' % (os.getpid(), n)); n += 1"
        ));
    }
    for node in ["n1", "n2", "n3"] {
        run(&mut reader, "had = len(text)");
        run(
            &mut reader,
            "while len({line.split()[0] for line in text[had:].splitlines()}) < 3: text += log.read(1 << 20)",
        );
        lab.signal_daemon(node, SIGKILL);
        lab.start_daemon(node);
    }
    workshop.file("stop", "");
    assert_eq!(all.each_ref().map(|agent| agent.answer()), ["done"; 3]);
    run(
        &mut reader,
        "lines = [list(map(int, line.split())) for line in (text + log.read()).splitlines()]",
    );
    for agent in &mut all {
        let (count, pid) = (agent.ask("n"), agent.pid);
        assert_eq!(
            reader.ask(&format!(
                "[n for pid, n in lines if pid == {pid}] == list(range({count}))"
            )),
            "True"
        );
    }
}

/// Each node has to stop a process that is waiting for the same on the next node. MPI starts like this.
#[test]
fn processes_open_each_others_memory_at_the_same_time() {
    let (lab, workshop) = set_up("shm-crossed");
    let mut all = agents(&lab, &workshop);
    for (rank, agent) in all.iter_mut().enumerate() {
        run(
            agent,
            &format!(
                "m = shm_create('/{rank}', 1); m[0] = {rank}; next = '/dev/shm/{}'",
                (rank + 1) % 3
            ),
        );
    }
    assert_eq!(
        at_once(&mut all, "mapped(os.open(next, os.O_RDWR))[0]"),
        ["1", "2", "0"]
    );
}

#[test]
fn pythons_shared_memory_and_array_move() {
    let (lab, workshop) = set_up("shm-python");
    let mut parent = sharer(&lab, "n1", &workshop, "parent");
    run(&mut parent, "from multiprocessing import Array, shared_memory");
    run(
        &mut parent,
        "array = Array('i', 9); memory = shared_memory.SharedMemory(create=True, size=9000)",
    );
    let mut child = parent.fork("child");
    let count = "for _ in range(25): array.acquire(); array[3] += 1; memory.buf[8999] += 1; array.release()";
    for node in ["n2", "n3", "n1", "n3"] {
        lab.move_process(child.pid, node);
        child.send(count);
        run(&mut parent, count);
        assert_eq!(child.answer(), "done");
    }
    assert_eq!(child.ask("array[3], os.pread(memory._fd, 1, 8999)[0]"), "(200, 200)");
}

#[test]
fn locks_and_offsets_are_not_split_silently() {
    let (lab, workshop) = set_up("shm-locks");
    let [mut one, mut two, _] = agents(&lab, &workshop);
    let (open, lock) = (
        "import fcntl; fd = shm_open('/f', os.O_RDWR | os.O_CREAT)",
        "fcntl.flock(fd, fcntl.LOCK_EX)",
    );
    run(&mut one, &format!("{open}; {lock}"));
    run(&mut two, open);
    two.send(&format!("{lock}; fcntl.flock(fd, fcntl.LOCK_UN)"));
    assert_eq!(two.answer_within(std::time::Duration::from_millis(500)), None);
    run(&mut one, "os.write(fd, b'a'); fcntl.flock(fd, fcntl.LOCK_UN)");
    assert_eq!(two.answer(), "done");

    let child = two.fork("child").pid;
    let refusal = printed(&lab, &["move", &child.to_string(), "n3"]);
    assert!(
        refusal.contains("/dev/shm/f") && refusal.contains("has it too"),
        "{refusal}"
    );
    run(&mut one, lock);
    let refusal = printed(&lab, &["move", &one.pid.to_string(), "n3"]);
    assert!(refusal.contains("it is locked"), "{refusal}");
}

#[test]
fn only_the_first_user_of_an_offset_that_a_move_has_parted_keeps_it() {
    let (lab, workshop) = set_up("shm-parted");
    let mut parent = sharer(&lab, "n1", &workshop, "parent");
    run(
        &mut parent,
        "fd = shm_open('/f', os.O_RDWR | os.O_CREAT); os.pwrite(fd, b'abcdef', 0); m = mapped(os.dup(fd))",
    );
    run(&mut parent, "kept = shm_open('/f', os.O_RDWR)");
    let mut child = parent.fork("child");
    let pids = [parent.pid, child.pid];
    let mut letters = "abcdef".chars();
    // The child is first with one descriptor, and the parent with the other.
    let mut check = || {
        let next = format!("b'{}'", letters.next().unwrap());
        assert_eq!(child.ask("os.read(fd, 1)"), next);
        assert_eq!(parent.ask("os.lseek(kept, 0, 0), os.read(kept, 2)"), "(0, b'ab')");
        for (agent, fd) in [(&mut parent, "fd"), (&mut child, "kept")] {
            for call in [format!("os.read({fd}, 1)"), format!("os.write({fd}, b'x')")] {
                assert!(agent.ask(&call).contains("Illegal seek"), "{call} in {}", agent.pid);
            }
            let positioned = format!("os.pwrite({fd}, b'b', 1), os.pread({fd}, 9, 0)");
            assert_eq!(agent.ask(&positioned), "(1, b'abcdef')");
        }
    };
    // The first use comes after a second move.
    lab.move_process(pids[1], "n3");
    for node in ["n2", "n3", "n1"] {
        lab.move_process(pids[1], node);
        check();
    }
    // The file travels as a copy now.
    lab.until("the segment has ended", |_| !is_served(&workshop));
    lab.move_tree(pids[0], "n2");
    check();
}

#[test]
fn a_library_is_loaded_whole_although_another_node_has_taken_its_pages() {
    let (lab, workshop) = set_up("shm-dlopen");
    let [mut writer, mut loader, _] = agents(&lab, &workshop);
    let library = workshop.path("value.so");
    let source = workshop.file(
        "value.c",
        "const char value[1 << 16] = {[1 << 15] = 'o', 'l', 'd', '?'};",
    );
    let made = Command::new("gcc")
        .args(["-shared", "-o"])
        .args([&library, &source])
        .status();
    assert!(made.unwrap().success());
    run(
        &mut writer,
        &format!("text = open({library:?}, 'rb').read(); file = open('/dev/shm/value.so', 'w+b', 0); file.write(text)"),
    );
    run(&mut loader, "library = ctypes.CDLL('/dev/shm/value.so')");
    run(&mut writer, "os.pwrite(file.fileno(), b'new', text.index(b'old?'))");
    assert_eq!(
        loader.ask("(ctypes.c_char * 40000).in_dll(library, 'value')[1 << 15:][:4]"),
        "b'new?'"
    );
}

#[test]
fn a_lock_excludes_the_processes_of_all_nodes() {
    let (lab, workshop) = set_up("shm-exclusion");
    let mut all =
        [("n1", "one"), ("n2", "two"), ("n2", "three")].map(|(node, name)| sharer(&lab, node, &workshop, name));
    for agent in &mut all {
        run(
            agent,
            "import signal, struct, time; from fcntl import *; signal.signal(signal.SIGALRM, lambda *_: 1 / 0)",
        );
        run(
            agent,
            "fd = shm_open('/f', os.O_RDWR | os.O_CREAT); os.ftruncate(fd, 1); m = mapped(os.dup(fd))",
        );
        run(
            agent,
            "at = lambda how, start: struct.unpack('hhqqi4x', fcntl(fd, how, struct.pack('hhqq8x', 1, 0, start, 1)))",
        );
    }
    for (lock, sum) in [("flock", "15"), ("lockf", "30")] {
        let count = format!(
            "for _ in range(5): {lock}(fd, LOCK_EX); n = m[0]; time.sleep(0.02); m[0] = n + 1; {lock}(fd, LOCK_UN)"
        );
        assert_eq!(at_once(&mut all, &count), ["done"; 3]);
        assert_eq!(all[0].ask("m[0]"), sum);
    }
    let [mut far, mut near, mut holder] = all;
    run(
        &mut holder,
        "flock(fd, LOCK_SH); lockf(fd, LOCK_EX, 5); lockf(fd, LOCK_EX, 4, 5); lockf(fd, LOCK_UN, 1, 1); at(F_OFD_SETLK, 20)",
    );
    lab.signal_daemon("n2", SIGKILL);
    lab.start_daemon("n2");
    for (rival, pid) in [(&mut far, "0".to_string()), (&mut near, holder.pid.to_string())] {
        run(rival, "flock(fd, LOCK_SH); lockf(fd, LOCK_SH, 1, 1)");
        assert_eq!(rival.ask("at(F_GETLK, 3)"), format!("(1, 0, 2, 7, {pid})"));
        for refused in ["flock(fd, LOCK_EX | LOCK_NB)", "at(F_SETLK, 20)", "at(F_OFD_SETLK, 0)"] {
            assert!(rival.ask(refused).contains("BlockingIOError"), "{refused}");
        }
        let waited = rival.ask("signal.setitimer(0, 0.2); lockf(fd, LOCK_SH)");
        assert!(waited.contains("ZeroDivisionError"), "{waited}");
    }
    run(&mut holder, "os.close(os.dup(fd))");
    assert_eq!(far.ask("at(F_GETLK, 3)[0], at(F_GETLK, 20)[0]"), "(2, 1)");

    // Whichever of the two asks second would wait for itself.
    let mut both = [near, holder];
    for (own, agent) in both.iter_mut().enumerate() {
        run(agent, &format!("other = 31 - {own}; lockf(fd, LOCK_EX, 1, 30 + {own})"));
    }
    for agent in &mut both {
        agent.send(r"exec('try: lockf(fd, LOCK_EX, 1, other)\nfinally: lockf(fd, LOCK_UN)')");
    }
    let answers = both.each_mut().map(|it| it.answer());
    assert_eq!(
        answers.iter().filter(|it| it.contains("deadlock")).count(),
        1,
        "{answers:?}"
    );
}

#[test]
fn locks_travel_with_a_file_and_end_with_its_close() {
    let (lab, workshop) = set_up("shm-lock-copy");
    let [mut holder, _, mut rival] = agents(&lab, &workshop);
    let open = "from fcntl import *; fd = shm_open('/f', os.O_RDWR | os.O_CREAT)";
    let locks = ["flock(fd, LOCK_EX | LOCK_NB)", "lockf(fd, LOCK_EX | LOCK_NB, 2, 3)"];
    let take = locks.join("; ");
    run(&mut holder, &format!("{open}; {take}"));
    run(
        &mut holder,
        &format!("for _ in range(200): os.close(fd); fd = shm_open('/f'); {take}"),
    );
    lab.move_process(holder.pid, "n2");
    run(&mut rival, open);
    for lock in locks {
        assert!(rival.ask(lock).contains("BlockingIOError"), "{lock}");
    }
    rival.send("flock(fd, LOCK_EX); lockf(fd, LOCK_EX)");
    lab.move_process(rival.pid, "n1");
    run(&mut holder, "os.close(fd)");
    assert_eq!(rival.answer(), "done");
}

#[test]
fn a_file_that_travels_as_a_copy_loses_no_change_of_a_third_process() {
    let (lab, workshop) = set_up("shm-departure");
    let [mut owner, mut third] = ["owner", "third"].map(|name| sharer(&lab, "n1", &workshop, name));
    run(
        &mut owner,
        "file = open('/dev/shm/f', 'w+b', 0); file.write(b'a' * (8 << 20))",
    );
    run(&mut third, "import errno; c = ctypes.CDLL(None, use_errno=True)");
    // EBUSY tells it that the freeze has begun.
    third.send(
        "any(iter(lambda: c.chmod(b'/dev/shm/f', 0o644) and ctypes.get_errno() == errno.EBUSY, True)), \
         open('/dev/shm/f', 'r+b', 0).write(b'x')",
    );
    let mut nodes = ["n2", "n1"].into_iter().cycle();
    lab.until("it has met a freeze", |_| {
        lab.move_process(owner.pid, nodes.next().unwrap());
        third.answer_within(std::time::Duration::from_secs(2)).is_some()
    });
    assert_eq!(owner.ask("os.pread(file.fileno(), 2, 0)"), "b'xa'");
}

#[test]
fn private_mappings_on_two_other_nodes_keep_their_content() {
    let (lab, workshop) = set_up("shm-private");
    let [mut one, mut two, mut three] = agents(&lab, &workshop);
    run(
        &mut one,
        "open('/dev/shm/weights', 'w').write('w' * 9000); open('/dev/shm/later', 'w').write('l' * 2**20)",
    );
    for agent in [&mut two, &mut three] {
        run(agent, "m = mapped(os.open('/dev/shm/weights', os.O_RDONLY), flags=2)");
    }
    run(&mut two, "later = open('/dev/shm/later')");
    run(&mut one, "from shutil import disk_usage");
    lab.until("upkeep has moved the later file", |_| {
        one.ask("disk_usage('/dev/shm').used < 2**20") == "True"
    });
    assert_eq!([two.ask("set(m)"), three.ask("set(m)")], ["{119}"; 2]);
}

#[test]
fn a_moved_descriptor_can_be_mapped_privately() {
    let (lab, workshop) = set_up("shm-moved-private");
    let mut parent = sharer(&lab, "n1", &workshop, "parent");
    run(
        &mut parent,
        "fd = shm_open('/f', os.O_RDWR | os.O_CREAT); os.pwrite(fd, b'w' * 9000, 0); m = mapped(os.dup(fd))",
    );
    let mut child = parent.fork("child");
    lab.move_process(child.pid, "n2");
    run(&mut parent, "m[:] = b'a' * 9000");
    run(&mut child, "own = mapped(fd, flags=2); own[0] = ord('c')");
    assert_eq!(child.ask("bytes(own[:2]), bytes(own[::4096])"), "(b'ca', b'caa')");
    let (mut forked, mut opener) = (child.fork("forked"), sharer(&lab, "n3", &workshop, "opener"));
    run(
        &mut opener,
        "own = mapped(shm_open('/f', os.O_RDONLY), protection=1, flags=2)",
    );
    assert_eq!(opener.ask("bytes(own[::4096])"), "b'aaa'");
    lab.signal_daemon("n2", SIGKILL);
    lab.start_daemon("n2");
    run(&mut parent, "os.pwrite(fd, b'b' * 9000, 0)");
    let shown = [&mut child, &mut forked, &mut opener].map(|it| it.ask("bytes(own[::4096])"));
    assert_eq!(shown, ["b'cbb'", "b'cbb'", "b'bbb'"]);

    // This mapping is made past the C library.
    run(&mut parent, "m[:] = b'd' * 9000");
    run(&mut opener, "libc.syscall.restype = c_long; fd = shm_open('/f')");
    run(
        &mut opener,
        "raw = view(libc.syscall(*map(c_long, [9, 0, 9000, 1, 2, fd, 0])), 9000)",
    );
    lab.until("it is found", |_| opener.ask("bytes(raw[::4096])") == "b'ddd'");
    let refusal = printed(&lab, &["move", &child.pid.to_string(), "n3"]);
    assert!(refusal.contains("private mapping"), "{refusal}");

    // This program gets no mark.
    run(&mut parent, "other = shm_create('/g', 1); other[0] = 7");
    let maps = "import mmap, os; print(mmap.mmap(os.open('/dev/shm/g', os.O_RDWR), 1, mmap.MAP_PRIVATE)[0])";
    let ended = lab
        .node("n3")
        .run(&["env", "DUNLIN_STAT_SHIM=off", "python3", "-c", maps])
        .wait();
    assert_eq!(ended.stdout, "7\n");

    // The page leaves between the open and the mapping.
    let (go, musl) = (workshop.compile("map_privately.go"), workshop.path("musl"));
    let made = Command::new("musl-gcc")
        .args(["-pie", "-o"])
        .args([&musl, &program("map_privately.c")])
        .status();
    assert!(made.expect("scripts/prepare installs it").success());
    for (value, (binary, shim, length)) in (8..).zip([(&go, "on", 1), (&musl, "on", 1), (&musl, "off", 17 << 20)]) {
        let line = format!("['env', 'DUNLIN_STAT_SHIM={shim}', {binary:?}, '/dev/shm/g', '{length}']");
        run(
            &mut opener,
            &format!("mapper = subprocess.Popen({line}, stdin=-1, stdout=-1); mapper.stdout.readline()"),
        );
        run(&mut parent, &format!("other[0] = {value}"));
        assert_eq!(opener.ask(r"int(mapper.communicate(b'\n')[0])"), value.to_string());
    }
}
