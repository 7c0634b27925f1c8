//! A drain takes a run's own small files along, and names those that cannot follow.

use super::{Apart, does};
use crate::support::agent::Agent;
use crate::support::commands::{events, must, start};
use crate::support::{until, until_it_says};
use dunlin_lab::Lab;
use dunlin_lab::harness::binary_under_test;
use dunlin_proto::ids::Pid;
use std::process::Command;

pub(super) fn sh(lab: &Lab, node: &str, script: &str) -> String {
    lab.node(node).run(&["sh", "-c", script]).wait().stdout
}

/// A lab in which a drain of n1 or n2 has one destination.
pub(super) fn lab(name: &str) -> Apart {
    let it = Apart::new(name);
    must(&it.lab, &["drain", "n3"]);
    it
}

/// What a drain says that must be refused.
#[track_caller]
pub(super) fn refusal(lab: &Lab, node: &str) -> String {
    let drained = lab.dunlin(&["drain", node]);
    assert_eq!(drained.status.code(), Some(4), "{drained:?}");
    String::from_utf8_lossy(&drained.stderr).into_owned()
}

#[track_caller]
fn assert_answer(agent: &mut Agent, question: &str, answer: &str) {
    assert_eq!(agent.ask(question), answer, "{question}");
}

#[test]
fn the_files_of_a_user_follow_him_over_a_power_cut_and_back() {
    const LISTING: &str =
        "subprocess.getoutput(\"find /tmp/job -printf '%p %y %m %U:%G %l\\\\n' -type f -printf '%n %s\\\\n' | sort\")";
    let it = lab("own-files");
    let mut agent = it.agent("agent");
    does(
        &mut agent,
        &[
            "os.chdir('/'); os.setgid(1000); os.setuid(1000); os.makedirs('/tmp/new/empty', 0o750)",
            "os.system('cd /tmp/new; echo closed >a; mv a .b; ln .b c; ln -s c d; mkfifo e; chmod 440 c; mkdir mutex')",
            "os.rename('/tmp/new', '/tmp/job'); os.chdir('/tmp/job'); os.setxattr('empty', 'user.note', b'kept')",
            "log = open('log', 'a', 1); log.write('one\\n'); pid = open('pid', 'w'); fcntl.flock(pid, fcntl.LOCK_EX)",
            "f = open('map', 'w+b'); f.truncate(8192); map = mmap.mmap(f.fileno(), 0); f.close()",
            "server = socket.socket(socket.AF_UNIX); server.bind('s.new'); server.listen()",
            "os.link('s.new', 's'); os.link('s', 's2'); os.unlink('s.new')",
            // Each number is in the mapping and in a file, so a copy from before the freeze would show.
            "count = open('count', 'ab', 0); goes = True",
            "exec('def work():\\n while goes: map[:4] = (int.from_bytes(map[:4]) + 1).to_bytes(4); count.write(b\".\"); time.sleep(.001)')",
        ],
    );
    let before = agent.ask(LISTING);
    does(&mut agent, &["worker = threading.Thread(target=work); worker.start()"]);

    let drained = it.lab.dunlin(&["drain", "n1"]);
    assert!(drained.status.success(), "{drained:?}");
    let said = String::from_utf8_lossy(&drained.stderr);
    assert!(said.lines().all(|it| it.contains("gateway")), "{said}");
    must(&it.lab, &["lab", "off", "n1"]);
    does(&mut agent, &["goes = False; worker.join()"]);
    assert_answer(
        &mut agent,
        "int.from_bytes(open('map', 'rb').read(4)) == os.path.getsize('count') > 0",
        "True",
    );
    does(&mut agent, &["count.truncate(0)"]);
    assert_eq!(agent.ask(LISTING), before);
    assert_answer(
        &mut agent,
        "open('d').read(), os.getxattr('empty', 'user.note')",
        r"('closed\n', b'kept')",
    );
    assert_answer(&mut agent, "os.system('flock -n pid true') != 0", "True");
    assert_answer(
        &mut agent,
        "[socket.socket(socket.AF_UNIX).connect_ex(it) for it in ('s', 's2')]",
        "[0, 0]",
    );
    does(&mut agent, &["[server.accept()[0].close() for _ in range(2)]"]);
    until("n1 is called dead", || !events(&it.lab, "dead").is_empty());

    does(&mut agent, &["log.write('two\\n'); os.rmdir('mutex'); os.unlink('d')"]);
    let before = agent.ask(LISTING);
    must(&it.lab, &["lab", "on", "n1"]);
    until("n1 is back", || {
        it.lab.dunlin(&["drain", "n1", "--undo"]).status.success()
    });
    assert!(!must(&it.lab, &["events"]).contains("lost"));
    must(&it.lab, &["drain", "n2"]);
    assert_eq!(agent.ask(LISTING), before);
    must(&it.lab, &["lab", "off", "n1"]);
    let mut on_disk = it.lab.dunlin(&["lab", "on", "n1"]);
    until("n1 is back again", || {
        on_disk = it
            .lab
            .dunlin(&["--node", "n1", "run", "--cwd", "/", "--", "cat", "/tmp/job/log"]);
        on_disk.status.code() != Some(125)
    });
    assert_eq!(on_disk.stdout, b"one\ntwo\n", "{on_disk:?}");
}

/// The destination finds that the abstract name is taken only when it has the files.
#[test]
fn an_aborted_move_takes_its_copies_back() {
    let it = lab("own-aborted");
    let bind = "exec /usr/bin/python3 -uc 'import socket, time; s = socket.socket(socket.AF_UNIX); \
                s.bind(\"\\0taken\"); print(\"ready\"); time.sleep(1000)'";
    for (node, script) in [
        (
            "n1",
            "mkdir -p /tmp/job/new; echo ours | tee /tmp/job/new/file >/tmp/job/empty",
        ),
        ("n2", "mkdir /tmp/job; touch /tmp/job/empty; touch -d @0 /tmp/job"),
    ] {
        let pid = start(&it.lab, node, &["--cwd", "/"], &format!("{script}; {bind}"));
        until_it_says(&it.lab, pid, "ready");
    }
    assert!(refusal(&it.lab, "n1").contains("@taken"));
    let look = "cd /tmp/job; test $(stat -c %Y .) != 0 && find . -type f -printf '%p %s\\n' -o -print";
    until("only the empty file is left", || {
        sh(&it.lab, "n2", look) == ".\n./empty 0\n"
    });
}

#[test]
fn a_drain_overwrites_nothing_and_names_what_cannot_follow() {
    let it = lab("own-refused");
    let lab = &it.lab;
    sh(
        lab,
        "n2",
        "mkdir /var/log/app; echo theirs >/var/log/app/log; touch /var/log/app/empty",
    );
    let job = |script: &str| {
        let pid = start(
            lab,
            "n1",
            &["--cwd", "/"],
            &format!("{script}; echo ready; exec sleep 1000"),
        );
        until_it_says(lab, pid, "ready");
        pid
    };
    let conflict = job("mkdir /var/log/app; echo ours | tee /var/log/app/empty >/var/log/app/log");
    let outside = job("mkdir /srv/job; date >/srv/job/.results");
    let large = job("truncate -s 33M /tmp/large");
    let writers = [job("echo one >>/tmp/both"), job("echo two >>/tmp/both")];
    let harmless = job("echo $$ >/opt/my.pid; echo gone >/opt/gone; rm /opt/gone");

    let said = refusal(lab, "n1");
    for line in [
        format!("process {conflict}: file /var/log/app/log: it cannot follow to the destination: another file has"),
        format!("process {outside}: file /srv/job/.results: it has written there"),
        format!("`dunlin volumes add {outside} /srv/job`"),
        format!("process {large}: file /tmp/large: at most 32 MiB"),
        format!(
            "process {}: file /tmp/both: the run of process {}",
            writers[0], writers[1]
        ),
    ] {
        assert!(said.contains(&line), "{line}: {said}");
    }
    let stays = |pid| lab.process(pid).unwrap().node == "n1";
    assert_eq!(
        [conflict, outside, large, writers[1], harmless].map(stays),
        [true, true, true, true, false]
    );
    let files = "cat /var/log/app/log /var/log/app/empty /srv/job/.results | wc -l; cat /var/log/app/log";
    assert_eq!(sh(lab, "n2", files), "1\ntheirs\n");

    must(lab, &["volumes", "add", &outside.to_string(), "/srv/job"]);
    must(lab, &["drain", "n1", "--leave-files"]);
    assert_eq!(sh(lab, "n2", files), "3\ntheirs\n");
}

#[test]
fn a_file_is_made_with_the_rights_of_the_runs_user() {
    let it = lab("own-rights");
    sh(&it.lab, "n1", "mkdir -m 777 /var/open");
    sh(&it.lab, "n2", "mkdir -m 755 /var/open; ln -s /etc /tmp/link");
    let script = "mkdir /tmp/link; echo x | tee /tmp/link/planted /var/open/planted; echo ready; exec sleep 1000";
    let mut as_user = Command::new("setpriv");
    as_user
        .args(["--reuid=2000", "--regid=2000", "--clear-groups"])
        .arg(binary_under_test());
    as_user.args([
        "--lab",
        it.lab.name(),
        "--node",
        "n1",
        "run",
        "-d",
        "--",
        "sh",
        "-c",
        script,
    ]);
    let started = as_user.current_dir("/").output().unwrap();
    let pid = String::from_utf8_lossy(&started.stdout).trim().parse();
    until_it_says(&it.lab, Pid(pid.unwrap_or_else(|_| panic!("{started:?}"))), "ready");

    let said = refusal(&it.lab, "n1");
    assert!(said.contains("/tmp/link: it cannot follow"), "{said}");
    assert!(
        said.contains("/var/open/planted: it cannot follow to the destination: user 2000 cannot"),
        "{said}"
    );
    must(&it.lab, &["drain", "n1", "--leave-files"]);
    assert_eq!(sh(&it.lab, "n2", "ls /etc/planted /var/open/planted"), "");
}

/// The second process is no relative of the first any more. Both use a log that only root may open.
#[test]
fn a_run_leaves_whole_with_its_files() {
    let it = lab("own-whole");
    let script = "mkdir -m 700 /var/log/app; exec 3>>/var/log/app/log; file=$(mktemp -t own.XXX); echo one >$file; \
                  setsid -f sh -c 'exec sleep 1000' 3>&- >/dev/null 2>&1; \
                  exec setpriv --reuid 2000 sh -c 'trap \"echo two >&3\" USR1; echo ready; while :; do sleep 1000 & wait; done'";
    let pid = start(&it.lab, "n1", &["--cwd", "/"], script);
    until_it_says(&it.lab, pid, "ready");
    let said = must(&it.lab, &["drain", "n1"]);
    assert_eq!(said.matches("runs on n2 now").count(), 1, "{said}");
    it.lab.kill(pid, 10);
    until("it writes", || {
        sh(&it.lab, "n2", "cat /tmp/own.??? /var/log/app/log") == "one\ntwo\n"
    });
}

#[test]
fn a_cache_follows_as_far_as_it_can_and_is_no_obstacle() {
    let it = lab("own-caches");
    sh(&it.lab, "n2", "echo theirs >/var/cache/taken");
    let scripts = [
        "cd /var/cache; echo own >taken; echo own >small; touch -d @1234.5 small; echo ready; exec sleep 1000",
        "head -c 40M /dev/zero >/var/cache/large; echo own >/tmp/beside; echo ready; exec sleep 1000",
    ];
    for script in scripts {
        until_it_says(&it.lab, start(&it.lab, "n1", &[], script), "ready");
    }
    must(&it.lab, &["drain", "n1"]);
    let look = "cd /var/cache; cat taken small /tmp/beside; stat -c %.1Y small; test -e large || echo none";
    assert_eq!(sh(&it.lab, "n2", look), "theirs\nown\nown\n1234.5\nnone\n");
}
