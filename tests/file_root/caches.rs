//! Other nodes cache the files of a file root, and see each change.

use super::{Apart, OWN, does};
use crate::support::agent::Agent;
use crate::support::until;
use rustix::process::{Pid, Signal, kill_process};
use std::time::Duration;

/// Long enough for an old answer to come from a cache. A right one comes only after the service has continued.
pub(super) const A_WHILE: Duration = Duration::from_millis(300);

/// A lab in which `memory` is a tmpfs. The content of a new file is not cached on the lab's overlay.
fn with_memory(name: &str) -> Apart {
    let it = Apart::new(name);
    it.at_home("mkdir memory; mount -t tmpfs tmpfs memory");
    it
}

pub(super) fn signal(it: &Apart, node: &str, signal: Signal) {
    kill_process(Pid::from_raw(it.service(node)).unwrap(), signal).unwrap();
}

/// Repeats a command of an agent on n2 until it needs no file service.
fn warm(it: &Apart, agent: &mut Agent, command: &str) -> String {
    warm_without(it, "n2", agent, command)
}

/// Repeats a command until it is answered while the file service of this node is stopped.
fn warm_without(it: &Apart, node: &str, agent: &mut Agent, command: &str) -> String {
    let mut answer = None;
    until(&format!("{command} is cached"), || {
        agent.ask(command);
        signal(it, node, Signal::STOP);
        agent.send(command);
        answer = agent.answer_within(A_WHILE);
        signal(it, node, Signal::CONT);
        if answer.is_none() {
            agent.answer();
        }
        answer.is_some()
    });
    answer.unwrap()
}

#[test]
fn a_mapping_of_a_cached_file_sees_later_writers() {
    let it = with_memory("cache-mapped");
    let [mut reader, mut writer] = ["reader", "writer"].map(|name| it.agent(name));
    it.at_home("printf 0 >memory/file");
    it.lab.move_process(reader.pid, "n2");
    it.lab.move_process(writer.pid, "n3");
    open_cached(&mut reader, "memory/file");
    does(
        &mut reader,
        &["pages = mmap.mmap(file.fileno(), 1, prot=mmap.PROT_READ); pages[0]"],
    );
    for byte in ["b'1'", "b'2'", "b'3'"] {
        does(&mut writer, &[&format!("open('memory/file', 'r+b', 0).write({byte})")]);
        until("it sees the other node's write", || reader.ask("pages[:]") == byte);
    }
    it.at_home("printf 4 1<>memory/file");
    until("it sees the write at home", || reader.ask("pages[:]") == "b'4'");
}

/// Has an agent open a file as `file` until its handle is cached.
fn open_cached(agent: &mut Agent, path: &str) {
    until("the handle is cached", || {
        does(
            agent,
            &[&format!("file = open('{path}'); os.pread(file.fileno(), 1, 0)")],
        );
        // cachestat(2).
        agent.ask("ctypes.CDLL(None).syscall(451, file.fileno(), bytes(16), out := (ctypes.c_long * 5)(), 0), out[0]")
            == "(0, 1)"
    });
}

#[test]
fn a_mapping_of_an_installed_file_sees_later_writers() {
    let it = Apart::new("cache-installed-mapped");
    let mut reader = it.agent("reader");
    it.at_home(
        "mount -t tmpfs tmpfs /usr/local/share; printf 0 >/usr/local/share/file; chmod 644 /usr/local/share/file",
    );
    it.lab.move_process(reader.pid, "n2");
    open_cached(&mut reader, "/usr/local/share/file");
    does(
        &mut reader,
        &["pages = mmap.mmap(file.fileno(), 1, prot=mmap.PROT_READ); pages[0]"],
    );
    it.at_home("printf 1 1<>/usr/local/share/file");
    until("it sees the write", || reader.ask("pages[:]") == "b'1'");
}

#[test]
fn sendfile_reaches_what_is_appended_to_a_cached_file() {
    let it = with_memory("cache-sendfile");
    let mut reader = it.agent("reader");
    it.at_home("printf 0 >memory/file");
    it.lab.move_process(reader.pid, "n2");
    open_cached(&mut reader, "memory/file");
    it.at_home("printf 12 >>memory/file");
    until("it sends the new bytes", || {
        reader.ask("os.sendfile(os.open('/dev/null', os.O_WRONLY), file.fileno(), 1, 9)") == "2"
    });
}

#[test]
fn a_reader_sees_each_kind_of_writer_at_once() {
    let it = with_memory("cache-writers");
    let [mut near, mut reader, mut third] = ["near", "reader", "third"].map(|name| it.agent(name));
    it.lab.move_process(reader.pid, "n2");
    it.lab.move_process(third.pid, "n3");
    it.at_home("cd memory; for name in 0 1 2 3 4 5 6 7; do printf old >$name; done");
    let writers = [
        ("near", "fd = os.open(name, os.O_WRONLY); os.write(fd, b'new')", "new"),
        ("near", "os.truncate(name, 1)", "o"),
        (
            "near",
            "with open(name, 'r+b') as file: pages = mmap.mmap(file.fileno(), 3); pages[:] = b'map'",
            "map",
        ),
        (
            "third",
            "os.write(os.open(name, os.O_WRONLY | os.O_APPEND | os.O_NONBLOCK), b'er')",
            "older",
        ),
        ("third", "os.close(os.open(name, os.O_WRONLY | os.O_TRUNC))", ""),
        ("reader", "os.write(os.open(name, os.O_WRONLY), b'own')", "own"),
        ("reader", "os.open(name, os.O_TRUNC)", ""),
        (
            "near",
            "os.close(os.open(name, os.O_WRONLY | os.O_NONBLOCK | os.O_TRUNC))",
            "",
        ),
    ];
    let read = "os.pread(cached, 9, 0).decode(), os.lseek(cached, 0, os.SEEK_END)";
    for (name, (writer, write, text)) in writers.into_iter().enumerate() {
        let name = format!("name = 'memory/{name}'");
        does(
            &mut reader,
            &[&name, "time.sleep(max(0, os.stat(name).st_ctime + 1.1 - time.time()))"],
        );
        until("the handle uses the cache", || {
            does(&mut reader, &["cached = os.open(name, os.O_RDONLY)"]);
            is_leased(&reader.ask("os.stat(name).st_ino"))
        });
        assert_eq!(warm(&it, &mut reader, read), "('old', 3)");
        let agent = match writer {
            "near" => &mut near,
            "third" => &mut third,
            _ => &mut reader,
        };
        does(agent, &[&name, write]);
        assert_eq!(reader.ask(read), format!("('{text}', {})", text.len()), "{write}");
    }
    // A writer that stays is seen without any event.
    does(
        &mut reader,
        &["time.sleep(1.1); cached = os.open('memory/2', os.O_RDONLY)"],
    );
    for text in ["one", "two"] {
        does(&mut near, &[&format!("pages[:] = b'{text}'")]);
        assert_eq!(reader.ask(read), format!("('{text}', 3)"));
    }
    // The reader caches again when the writer has gone.
    does(&mut reader, &["cached = os.open('memory/1', os.O_RDONLY)", read]);
    it.at_home("printf last >memory/1");
    assert_eq!(warm(&it, &mut reader, read), "('last', 4)");

    // A silent reader holds a writer up for one term.
    signal(&it, "n2", Signal::STOP);
    it.at_home("printf later >memory/1");
    signal(&it, "n2", Signal::CONT);
    until("the reader has noticed", || reader.ask(read) == "('later', 5)");
}

fn is_leased(inode: &str) -> bool {
    let locks = std::fs::read_to_string("/proc/locks").unwrap();
    let mut lines = locks.lines();
    lines.any(|line| line.contains("LEASE") && line.contains(&format!(":{inode} ")))
}

#[test]
fn a_change_is_not_overtaken_by_word_of_it() {
    let it = with_memory("cache-order");
    it.at_home("for name in signal pipe exit lock move open; do mkdir $name; echo old >$name/file; done; touch locked");
    let mut far = it.agent("far");
    does(
        &mut far,
        &[
            "import signal; signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1]); far = os.getpid()",
            "reading, writing = os.pipe()",
        ],
    );
    let [mut near, mut ending, mut moving] = ["near", "ending", "moving"].map(|name| far.fork(name));
    it.lab.move_process(far.pid, "n2");
    // The child has come back to its files, and its parent is elsewhere.
    let wait = format!("os.waitpid({}, 0)", ending.pid);
    does(&mut near, &["lock = open('locked'); fcntl.flock(lock, fcntl.LOCK_EX)"]);
    let cases = [
        (
            "signal",
            "os.kill(far, signal.SIGUSR1)",
            "signal.sigwait([signal.SIGUSR1])",
        ),
        ("pipe", "os.write(writing, b'x')", "os.read(reading, 1)"),
        ("exit", "os._exit(0)", &wait),
        ("lock", "lock.close()", "fcntl.flock(open('locked'), fcntl.LOCK_EX)"),
    ];
    for (name, tell, hear) in cases {
        let exists = format!("os.path.exists('{name}/file')");
        assert_eq!(warm(&it, &mut far, &exists), "True");
        far.send(&format!("[{hear}, {exists}][1]"));
        signal(&it, "n2", Signal::STOP);
        let agent = if name == "exit" { &mut ending } else { &mut near };
        agent.send(&format!("os.unlink('{name}/file'); {tell}"));
        let early = far.answer_within(A_WHILE);
        signal(&it, "n2", Signal::CONT);
        assert_eq!(early.unwrap_or_else(|| far.answer()), "False", "{name}");
        if name != "exit" {
            agent.answer();
        }
    }

    // An open never reaches a file that has lost its name, however the program has heard of that.
    assert_eq!(warm(&it, &mut far, "os.stat('open/file').st_size"), "4");
    signal(&it, "n2", Signal::STOP);
    does(
        &mut near,
        &["os.rename('open/file', 'open/kept'); open('open/file', 'w').close()"],
    );
    far.send("open('open/file', 'w').close()");
    assert_eq!(far.answer_within(A_WHILE), None);
    signal(&it, "n2", Signal::CONT);
    assert_eq!(far.answer(), "None");
    assert_eq!(it.at_home("cat open/kept"), "old\n");

    // The kernel repeats such a call only once, so a new name must not be refused twice.
    for make in [
        "os.close(os.open('{}/new', os.O_CREAT))",
        "os.mkdir('{}/directory')",
        "os.rename('{}/file', '{}/other')",
    ] {
        it.at_home("rm -rf quiet; mkdir quiet; touch quiet/file");
        warm(&it, &mut far, "os.path.exists('quiet/file')");
        signal(&it, "n2", Signal::STOP);
        does(&mut near, &["os.mkdir('quiet/more')"]);
        far.send(&make.replace("{}", "quiet"));
        signal(&it, "n2", Signal::CONT);
        assert_eq!(far.answer(), "None", "{make}");
    }

    assert_eq!(warm(&it, &mut far, "os.path.exists('move/file')"), "True");
    does(&mut moving, &["os.unlink('move/file')"]);
    it.lab.move_process(moving.pid, "n2");
    assert_eq!(moving.ask("os.path.exists('move/file')"), "False");
}

#[test]
fn each_kind_of_change_reaches_the_cached_names_and_attributes() {
    let it = with_memory("cache-names");
    it.at_home("mkdir a b c d e e/below; touch a/file b/file c/file d/file e/below/file; ln b/file link; ln -s a way");
    let mut far = it.agent("far");
    it.lab.move_process(far.pid, "n2");
    let missing = "/usr/share/dunlin-missing";
    for (look, before, change, after) in [
        ("os.stat('b/file').st_size", "0", "echo x >>link", "2"),
        ("os.stat('c/file').st_uid", "0", "chown 7 c/file", "7"),
        ("os.stat('d').st_nlink", "2", "mkdir d/more", "3"),
        (
            "os.path.exists('e/below/file')",
            "True",
            "mount -t tmpfs tmpfs e",
            "False",
        ),
        (
            &format!("os.path.exists('{missing}')"),
            "False",
            &format!("touch {missing}"),
            "True",
        ),
        ("os.readlink('way')", "'a'", "ln -sfn b way", "'b'"),
    ] {
        assert_eq!(warm(&it, &mut far, look), before, "{look}");
        it.at_home(change);
        // The end of a period would show the change, too.
        let shows = (0..50).any(|_| far.ask(&format!("[time.sleep(0.02), {look}][1]")) == after);
        assert!(shows, "{change}");
    }
    // The kernel keeps a name that it has renamed itself.
    warm(&it, &mut far, "os.path.exists('a/file')");
    does(&mut far, &["os.rename('a/file', 'd/more/new'); os.chdir('d/more')"]);
    it.at_home("rm d/more/new");
    assert_eq!(far.ask("os.path.exists('new'), os.getcwd()[-6:]"), "(False, 'd/more')");
}

#[test]
fn an_equal_file_is_read_from_the_local_disk_and_no_other() {
    const SIZE: u64 = 8 << 20;
    let it = Apart::new("cache-copies");
    for (node, last) in [("n1", "a"), ("n2", "b")] {
        let script = format!(
            "umask 022; mkdir /var/tmp/both; mount -t tmpfs tmpfs /var/tmp/both; cd /var/tmp/both; \
             yes | head -c {SIZE} >equal; cp equal unequal; printf a >>equal; printf {last} >>unequal; \
             touch -d @0 equal unequal"
        );
        assert_eq!(it.lab.node(node).run(&["sh", "-ec", &script]).wait().stderr, "");
    }
    let mut far = it.agent("far");
    it.lab.move_process(far.pid, "n2");
    let mut read = |name: &str| {
        let before = it.lab.received_bytes("n2");
        let open = format!("file = open('/var/tmp/both/{name}', 'rb')");
        does(
            &mut far,
            &[&open, "os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)"],
        );
        assert_eq!(far.ask("file.read()[-3:]"), "b'y\\na'", "{name}");
        it.lab.received_bytes("n2") - before
    };
    until("it is read from the disk of n2", || {
        assert!(read("unequal") > SIZE);
        read("equal") < SIZE / 8
    });
    assert!(read("unequal") > SIZE);
    let change = format!("printf b | dd of=/var/tmp/both/equal bs=1 seek={SIZE} status=none");
    assert_eq!(it.lab.node("n2").run(&["sh", "-ec", &change]).wait().stderr, "");
    assert!(read("equal") > SIZE);
}

#[test]
fn the_files_of_a_directory_come_at_once() {
    let it = with_memory("cache-prefetch");
    let mut far = it.agent("far");
    it.lab.move_process(far.pid, "n2");
    let mut round = 0;
    until("files that were never looked up are known without their node", || {
        round += 1;
        it.at_home(&format!(
            "mkdir memory/{round}; cd memory/{round}; seq 100 | xargs touch; sleep 1.1"
        ));
        let sizes = |names: &str| format!("sum(os.stat(str(name)).st_size for name in {names})");
        let enter = format!("os.chdir('{OWN}/memory/{round}')");
        does(&mut far, &[&enter, &sizes("range(1, 11)"), "time.sleep(0.3)"]);
        signal(&it, "n1", Signal::STOP);
        far.send(&sizes("range(11, 91)"));
        let early = far.answer_within(A_WHILE);
        signal(&it, "n1", Signal::CONT);
        assert_eq!(far.answer(), "0");
        early.is_some()
    });
    it.at_home(&format!("echo >memory/{round}/91"));
    until("a change at home is seen", || far.ask("os.stat('91').st_size") == "1");
    assert_eq!(far.ask("os.unlink('1'), os.path.exists('1')"), "(None, False)");
}

#[test]
fn an_installed_file_is_opened_without_its_node_until_it_changes() {
    let it = Apart::new("cache-installed");
    it.at_home("umask 022; mkdir /usr/share/own; mount -t tmpfs -o mode=755 tmpfs /usr/share/own; printf old >/usr/share/own/file");
    let [mut near, mut far] = ["near", "far"].map(|name| it.agent(name));
    it.lab.move_process(far.pid, "n2");
    for agent in [&mut near, &mut far] {
        does(agent, &["os.chdir('/usr/share/own'); os.umask(0o022)"]);
    }
    let look = "sorted(os.listdir()), open('file').read()";
    let without_home = |far: &mut Agent| {
        warm_without(&it, "n1", far, look);
        does(far, &[look, look]);
    };
    without_home(&mut far);
    does(&mut near, &["open('file', 'r+').write('new')"]);
    assert_eq!(far.ask(look), "(['file'], 'new')");

    // A package manager replaces the file, and may restore the time of its directory. A lock orders the two nodes.
    without_home(&mut far);
    it.at_home("touch -r /usr/share/own time; cd /usr/share/own; umask 022; mv file kept; printf next >file; touch -r $OLDPWD/time .");
    does(&mut far, &[&format!("fcntl.flock(open('{OWN}/time'), fcntl.LOCK_SH)")]);
    assert_eq!(far.ask(look), "(['file', 'kept'], 'next')");
    without_home(&mut far);
    assert_eq!(far.ask(look), "(['file', 'kept'], 'next')");

    does(&mut far, &["directory = os.open('.', 0); os.listdir(directory)"]);
    for count in ["3", "4"] {
        let change = format!("os.mknod('new{count}'); os.utime('.', ns=(0, os.stat('{OWN}/time').st_mtime_ns))");
        does(&mut near, &[&change]);
        does(&mut far, &[&format!("fcntl.flock(open('{OWN}/time'), fcntl.LOCK_SH)")]);
        assert_eq!(far.ask("len(os.listdir(directory))"), count);
    }
    does(&mut far, &["os.close(directory)"]);

    // A lock ends with its handle, and an opening that has moved serves no other.
    does(&mut far, &["fcntl.flock(open('file'), fcntl.LOCK_EX)"]);
    it.at_home("flock -w 10 /usr/share/own/file true");
    without_home(&mut far);
    does(&mut far, &["held = open('file')"]);
    it.lab.move_process(far.pid, "n3");
    it.lab.move_process(near.pid, "n2");
    does(&mut far, &["fcntl.flock(held, fcntl.LOCK_EX)"]);
    for _ in 0..3 {
        assert!(
            near.ask("fcntl.flock(open('file'), fcntl.LOCK_EX | fcntl.LOCK_NB)")
                .starts_with("BlockingIOError")
        );
    }
}

#[test]
fn a_directory_stays_cached_for_the_node_that_changes_it_and_for_no_other() {
    let it = Apart::new("cache-author");
    let [mut near, mut author, mut third] = ["near", "author", "third"].map(|name| it.agent(name));
    it.lab.move_process(author.pid, "n2");
    it.lab.move_process(third.pid, "n3");
    // Missing names are cached only in an old directory. A lock orders the nodes.
    let look = "[os.path.exists('/usr/share/' + name) for name in ('one', 'two')]";
    let settle = "fcntl.flock(os.open('/etc/passwd', 0), fcntl.LOCK_SH)";
    does(&mut author, &["os.chdir('/usr/share')"]);
    for agent in [&mut author, &mut third] {
        assert_eq!(warm(&it, agent, look), "[False, False]");
    }
    for (change, after) in [
        ("open('one', 'w').close()", "[True, False]"),
        ("os.rename('one', 'two')", "[False, True]"),
        ("os.link('two', 'one')", "[True, True]"),
        ("os.unlink('one'); os.unlink('two')", "[False, False]"),
    ] {
        does(&mut author, &[change]);
        assert_eq!([author.ask(look), third.ask(look)], [after; 2], "{change}");
        let times = "os.stat('/usr/share').st_mtime_ns, len(os.listdir('/usr/share'))";
        assert_eq!(author.ask(times), near.ask(times), "{change}");
    }

    it.at_home("mkdir many; cd many; seq 500 | xargs mkdir");
    does(&mut author, &[&format!("os.chdir('{OWN}/many')")]);
    let count = "sum(os.path.exists(str(name)) for name in range(501))";
    until("the names outlast a lock file", || {
        does(&mut author, &["os.mknod('lock'); os.unlink('lock')"]);
        let before = it.lab.received_bytes("n2");
        assert_eq!(author.ask(count), "500");
        it.lab.received_bytes("n2") - before < 500 * 20
    });
    does(&mut near, &["os.rmdir('many/7')"]);
    does(&mut author, &[settle]);
    assert_eq!(author.ask(count), "499");
}
