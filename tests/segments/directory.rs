//! /dev/shm is one directory tree for all nodes.

use super::files::agents;
use super::{SIGKILL, run, set_up};
use crate::support::agent::Agent;

/// What the agents answer to a question that they get at the same time.
pub(super) fn at_once(all: &mut [Agent; 3], question: &str) -> [String; 3] {
    all.iter_mut().for_each(|agent| agent.send(question));
    all.each_ref().map(Agent::answer)
}

/// The commands take turns on the nodes. Each runs in a plain directory too, and must have the same effect.
#[test]
fn each_change_shows_on_every_node_at_once() {
    const STATE: &str = "find . -mindepth 1 -printf '%p %y %m %U %l\\n' -type f -printf '%p %s %n\\n' | sort";
    let (lab, workshop) = set_up("shm-tree");
    let (mut all, plain) = (agents(&lab, &workshop), workshop.path("plain"));
    std::fs::create_dir(&plain).unwrap();
    let commands = [
        "mkdir -p a/b; echo one >a/b/f; : >empty; ln -s a/b link; echo top >top",
        "echo two >a/b/g; mkdir a; rmdir a/b; chmod 750 a; chown 7 a/b/f; touch -d @99 empty",
        "mkdir -p new/deep; mv a/b/f new/deep; mv a c; ln top c/same; stat -c %Y empty",
        "cat new/deep/f c/b/g link/g; echo three >c/b/h; mv c/b/h c/b/g",
        "cat c/b/g; echo more >>c/same; cat top; chmod 600 top; mv -T new c; ln -sfn c link",
        "cat link/same; mv top c/b/g; truncate -s 2 new/deep/f; mv new c/b; cp /bin/echo .",
        "./echo runs; cp -a c copy; diff -r c copy; rm c/same; cat c/b/new/deep/f",
        "tar c copy | tar t | sort; rm -r ./*",
    ];
    for (turn, command) in commands.into_iter().enumerate() {
        let both = |agent: &mut Agent, line: &str| {
            let [served, expected] = [line.to_owned(), format!("cd {}; {line}", plain.display())];
            assert_eq!(
                agent.ask(&format!("sh({served:?})")),
                agent.ask(&format!("sh({expected:?})")),
                "{command}"
            );
        };
        both(&mut all[turn % 3], command);
        all.iter_mut().for_each(|agent| both(agent, STATE));
    }
}

#[test]
fn a_new_name_has_one_winner() {
    let (lab, workshop) = set_up("shm-winner");
    let mut all = agents(&lab, &workshop);
    run(&mut all[0], "os.mkdir('/dev/shm/d')");
    for wins in [
        "libc.open(b'/dev/shm/a%d' % n, os.O_CREAT | os.O_EXCL, 0o600) >= 0",
        "libc.mkdir(b'/dev/shm/d/b%d' % n, 0o700) == 0",
        "libc.rename(b'/dev/shm/a%d' % n, b'/dev/shm/d/%d-%d' % (n, os.getpid())) == 0",
        "libc.sem_trywait(c_void_p(libc.sem_open(b'/c%d' % n, os.O_CREAT, 0o600, 1))) == 0",
    ] {
        let counts = at_once(&mut all, &format!("sum({wins} for n in range(20))"));
        assert_eq!(
            counts.iter().map(|count| count.parse::<u32>().unwrap()).sum::<u32>(),
            20,
            "{wins}"
        );
    }
}

#[test]
fn a_file_that_is_replaced_is_never_missing_or_half_written() {
    let (lab, workshop) = set_up("shm-replaced");
    let [mut one, mut two, mut three] = agents(&lab, &workshop);
    let replace = "t = f'/dev/shm/{os.getpid()}'; open(t, 'w').write(str(n % 9) * 5000); os.rename(t, '/dev/shm/f')";
    run(&mut one, &format!("n = 0; {replace}"));
    three.send("{(len(it), len(set(it))) for it in iter(lambda: open('/dev/shm/f').read(), 'end')}");
    for writer in [&mut one, &mut two] {
        writer.send(&format!("for n in range(60): {replace}"));
    }
    assert_eq!([one.answer(), two.answer()], ["done"; 2]);
    run(&mut one, "sh('printf end >t; mv t f')");
    assert_eq!(three.answer(), "{(5000, 1)}");
}

#[test]
fn a_user_has_the_rights_of_one_machine() {
    let (lab, workshop) = set_up("shm-rights");
    let [mut one, mut two, _] = agents(&lab, &workshop);
    run(
        &mut one,
        "sh('mkdir -m 700 closed; echo text | tee open secret listed closed/f; chmod 600 secret')",
    );
    // The ACL lets user 7 read, and the group nothing.
    let acl =
        "bytes.fromhex('0200000001000600ffffffff020004000700000004000000ffffffff10000400ffffffff20000000ffffffff')";
    run(
        &mut one,
        &format!("os.setxattr('/dev/shm/listed', 'system.posix_acl_access', {acl})"),
    );
    let mut may =
        |user, line| two.ask(&format!("sh('setpriv --reuid {user} {line} >/dev/null 2>&1; echo $?')")) == "'0'";
    // First the files are stubs, and then replicas.
    for _ in 0..2 {
        for line in [
            "cat secret",
            "touch .dunlin-copy-1",
            "mkdir .dunlin-handle-1",
            "cat closed/f",
            "cat listed",
            "rm -f open",
            "mv open mine",
            "chmod 666 open",
            "truncate -s 0 open",
        ] {
            assert!(!may(8, line), "{line}");
        }
        assert!(may(8, "grep text open") && may(7, "grep text listed") && may(0, "cat secret closed/f"));
    }
}

#[test]
fn a_program_keeps_its_directory_when_it_moves() {
    let (lab, workshop) = set_up("shm-moves");
    let [mut one, mut two, _] = agents(&lab, &workshop);
    run(
        &mut one,
        "sh('mkdir -p d/e d/w; echo input >d/w/in'); os.chdir('/dev/shm/d/w'); f = open('../e/old', 'wb', 0)",
    );
    run(&mut two, "os.rename('/dev/shm/d/e/old', '/dev/shm/d/e/out')");
    two.send("while os.stat('/dev/shm/d/e/out').st_size < 18: time.sleep(0.001)");
    for node in ["n3", "n1", "n2"] {
        lab.move_process(one.pid, node);
        run(&mut one, "f.write(open('in', 'rb').read())");
    }
    assert_eq!(two.answer(), "done");
    assert_eq!(
        two.ask("sh('ls d/e; uniq -c d/e/out').split()"),
        "['out', '3', 'input']"
    );
}

#[test]
fn only_the_files_of_a_dead_node_are_lost() {
    let (lab, workshop) = set_up("shm-deaths");
    let [mut one, mut two, mut three] = agents(&lab, &workshop);
    run(&mut one, "sh('mkdir own; echo a >a')");
    lab.signal_daemon("n1", SIGKILL);
    assert_eq!(one.ask("sh('echo b >own/b; mv own/b own/c; cat a own/c')"), r"'a\nb'");
    two.send("sh('cat a')");
    lab.start_daemon("n1");
    assert_eq!(two.answer(), "'a'");

    run(&mut three, "sh('mkdir d; echo lost >d/three')");
    run(&mut two, "sh('echo kept >d/two')");
    assert!(lab.dunlin(&["lab", "off", "n3"]).status.success());
    assert_eq!(
        one.ask("sh('ls d; echo new >d/three; cat d/*').split()"),
        "['two', 'new', 'kept']"
    );
}

#[test]
fn the_next_daemon_replaces_a_service_that_was_killed_with_its_guardian() {
    let it = crate::file_root::Apart::new("shm-killed");
    let [mut one, mut two, _] = agents(&it.lab, &it.workshop);
    run(&mut one, "m = shm_create('/m', 1); m[0] = 5");
    for name in ["dunlin-guardian\n", "dunlin-shm\n"] {
        let process = rustix::process::Pid::from_raw(it.named(name, "n1")).unwrap();
        rustix::process::kill_process(process, rustix::process::Signal::KILL).unwrap();
    }
    it.lab.until("its end", |_| {
        one.ask("os.stat('/dev/shm/m')").contains("not connected")
    });
    it.lab.signal_daemon("n1", SIGKILL);
    it.lab.start_daemon("n1");
    run(&mut two, "mapped(shm_open('/m'))[0] += 1");
    assert_eq!(one.ask("m[0], os.read(shm_open('/m'), 9)[0]"), "(6, 6)");
}

#[test]
fn a_program_that_stays_keeps_what_it_has_looked_up() {
    let (lab, workshop) = set_up("shm-stays");
    let mut writer = super::sharer(&lab, "n1", &workshop, "writer");
    run(
        &mut writer,
        "os.mkdir('/dev/shm/d'); os.chdir('/dev/shm/d'); open('f', 'w').write('old')",
    );
    let mut reader = writer.fork("reader");
    run(&mut reader, "path = os.open('f', os.O_PATH)");
    reader.send("while open('f').read() != '499': pass");
    run(
        &mut writer,
        "for n in range(500): open('t', 'w').write(str(n)); os.rename('t', 'f')",
    );
    assert_eq!(reader.answer(), "done");
    assert_eq!(reader.ask("open(f'/proc/self/fd/{path}').read()"), "'old'");
    run(&mut reader, "os.close(path); os.unlink('f'); import shutil");
    lab.until("the memory is free", |_| {
        reader.ask("shutil.disk_usage('/dev/shm').used") == "0"
    });
}

#[test]
fn a_path_descriptor_leads_to_no_later_file_of_a_closed_directory() {
    let (lab, workshop) = set_up("shm-path");
    let [mut one, mut two, mut three] = agents(&lab, &workshop);
    run(&mut one, "assert not sh('mkdir d; echo public >d/f')");
    for agent in [&mut two, &mut three] {
        run(agent, "path = os.open('/dev/shm/d/f', os.O_PATH)");
    }
    run(&mut one, "assert not sh('chmod 700 d; rm d/f; echo secret >d/f')");
    assert_eq!(three.ask("sh('cat d/f')"), "'secret'");
    for agent in [&mut two, &mut three] {
        let read = agent.ask("open(f'/proc/self/fd/{path}').read()");
        assert!(read.contains("Stale"), "{read}");
    }

    // A user is given descriptors of files in the closed directory. Root opens one of the later files.
    run(&mut one, "assert not sh('echo given | tee d/a d/b >d/c')");
    run(
        &mut two,
        "paths = [os.open('/dev/shm/d/' + it, os.O_PATH) for it in 'abc']",
    );
    run(&mut one, "assert not sh('rm d/b d/c; echo secret | tee d/b >d/c')");
    assert_eq!(two.ask("sh('cat d/c')"), "'secret'");
    let read = "subprocess.run(['cat', f'/proc/self/fd/{it}'], pass_fds=[it], user=7, capture_output=True).stdout";
    assert_eq!(two.ask(&format!("[{read} for it in paths]")), r"[b'given\n', b'', b'']");
}
