//! Programs sleep on the disk of their node, and wake where they were.

mod belongings;
mod cluster;
pub mod jobs;
mod points;
mod samples;
mod users;
mod windows;

use crate::file_root::{Apart, OWN, does};
use crate::support::agent::Agent;
use crate::support::chance::kill_steps;
use crate::support::commands::{events, must, rows, shut_down, start};
use crate::support::fuse::{cut_power_in, nest_of, while_fused};
use crate::support::{until, until_it_says};
use dunlin_lab::{Lab, Options};
use dunlin_proto::control::{ExitStatus, ProcessRow};
use dunlin_proto::ids::Pid;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

/// State of many kinds, and a function that checks and changes all of it.
const STATE: &str = r#"
import hashlib
memory = bytearray(os.urandom(3 << 20))
digest = hashlib.sha256(memory).digest()
shared = mmap.mmap(-1, 8 << 20)
ledger = open('ledger', 'w+b', buffering=0)
fcntl.flock(ledger, fcntl.LOCK_EX)
door = socket.create_server(('127.0.0.1', 0))
caller = socket.create_connection(door.getsockname(), timeout=20)
guest = door.accept()[0]
caller.sendall(b'.')
turns, last = 0, time.monotonic()
def turn():
    global turns, last
    assert hashlib.sha256(memory).digest() == digest
    assert shared[5 << 20] == turns == ledger.tell() == os.path.getsize('ledger')
    assert guest.recv(9) == b'.' and time.monotonic() >= last
    with open('ledger') as rival:
        try:
            return fcntl.flock(rival, fcntl.LOCK_SH | fcntl.LOCK_NB), 'the lock is lost'
        except BlockingIOError:
            pass
    turns, last = turns + 1, time.monotonic()
    shared[5 << 20] = turns
    ledger.write(b'x')
    caller.sendall(b'.')
    return turns
"#;

struct Sleeper {
    agent: Agent,
    word: String,
    turns: u32,
}

impl Sleeper {
    fn start(it: &Apart) -> Sleeper {
        Sleeper::named(it, "sleeper")
    }

    fn named(it: &Apart, name: &str) -> Sleeper {
        let mut agent = it.agent(name);
        agent.ask(&format!("exec({STATE:?})"));
        let word = agent.pid.to_string();
        let mut sleeper = Sleeper { agent, word, turns: 0 };
        sleeper.is_whole("at first");
        sleeper
    }

    #[track_caller]
    fn is_whole(&mut self, when: &str) {
        self.turns += 1;
        assert_eq!(self.agent.ask("turn()"), self.turns.to_string(), "{when}");
    }
}

fn state_of(lab: &Lab, pid: Pid) -> Option<char> {
    lab.process(pid).map(|row| row.state)
}

fn checkpoints(lab: &Lab) -> Vec<PathBuf> {
    let files = std::fs::read_dir(lab.layout().lasting_dir("n1").join("checkpoints"));
    files.into_iter().flatten().map(|entry| entry.unwrap().path()).collect()
}

#[track_caller]
fn fails(lab: &Lab, words: &[&str], code: i32, text: &str) {
    let output = lab.dunlin(words);
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(
        output.status.code() == Some(code) && said.contains(text),
        "{words:?}: {output:?}"
    );
}

/// Changes a file as a disk would, without a new time.
fn spoil(path: &Path) {
    let file = std::fs::File::options().write(true).open(path).unwrap();
    let before = file.metadata().unwrap();
    file.write_all_at(b"spoilt", before.len() / 2).unwrap();
    file.set_modified(before.modified().unwrap()).unwrap();
}

fn reboot(lab: &Lab) {
    shut_down(lab, "n1");
    must(lab, &["lab", "on", "n1"]);
}

#[test]
fn a_tree_sleeps_without_processes_and_goes_on_where_it_was() {
    let it = Apart::new("sleep");
    let (lab, mut sleeper) = (&it.lab, Sleeper::start(&it));
    let (pid, word) = (sleeper.agent.pid, sleeper.word.clone());
    let mut child = sleeper.agent.fork("child");
    for node in ["n1", "n2"] {
        assert!(must(lab, &["--node", node, "hibernate", &word]).contains("sleeps: 2 processes"));
        assert_eq!(state_of(lab, pid), Some('H'));
        assert_eq!(rows(lab, &["ps", "--programs"])[0]["state"], "asleep");
        assert!(!nest_of(lab, "n1").iter().any(|it| [pid, child.pid].contains(it)));
        fails(lab, &["--node", node, "move", &word, "n2"], 2, "sleeps");
        fails(lab, &["--node", node, "kill", &word], 2, "sleeps");
        assert!(must(lab, &["--node", node, "inspect", &word]).contains("\"asleep\""));
        assert!(must(lab, &["status"]).contains(&format!("these sleep: {pid}")));
        must(lab, &["logs", &word]);
        must(lab, &["--node", node, "wake", &word]);
        sleeper.is_whole("after a sleep");
        assert_eq!(
            child.ask("os.getppid(), shared[5 << 20]"),
            format!("({pid}, {})", sleeper.turns)
        );
        assert_eq!(checkpoints(lab), [] as [PathBuf; 0]);
        for to in ["n2", "n1"] {
            lab.move_tree(pid, to);
        }
        sleeper.is_whole("after a journey");
    }
    does(&mut sleeper.agent, &["print('still logged', flush=True)"]);
    until_it_says(lab, pid, "still logged");
    std::thread::scope(|scope| {
        let waiting =
            ["n1", "n2"].map(|node| scope.spawn(move || lab.dunlin(&["--node", node, "wait", &pid.to_string()])));
        must(lab, &["hibernate", &word]);
        sleeper.agent.send("os._exit(7)");
        must(lab, &["wake", &word]);
        for output in waiting.map(|thread| thread.join().unwrap()) {
            assert_eq!(output.status.code(), Some(7), "{output:?}");
        }
    });
}

#[test]
fn a_name_is_found_at_each_moment_of_a_sleep_a_wake_and_a_move() {
    let lab = &Lab::up("sleep-name", &Options::default());
    let pid = start(lab, "n1", &["--name", "idle"], "exec sleep 600");
    let changes = || {
        for _ in 0..3 {
            must(lab, &["hibernate", "idle"]);
            must(lab, &["wake", "idle"]);
            for to in ["n2", "n3", "n1"] {
                lab.move_tree(pid, to);
            }
        }
    };
    std::thread::scope(|scope| {
        let changing = scope.spawn(changes);
        while !changing.is_finished() {
            let rows = lab.ps();
            let is_it = |row: &ProcessRow| row.pid == pid && row.name.as_deref() == Some("idle");
            assert!(rows.iter().any(is_it), "{rows:?}");
        }
    });
}

#[test]
fn a_program_wakes_on_another_node() {
    let it = Apart::new("sleep-elsewhere");
    let (lab, mut sleeper) = (&it.lab, Sleeper::start(&it));
    for node in ["n1", "n3"] {
        must(lab, &["hibernate", &sleeper.word]);
        fails(lab, &["wake", &sleeper.word, "--on", "n9"], 2, "no node called n9");
        assert_eq!(state_of(lab, sleeper.agent.pid), Some('H'));
        must(lab, &["wake", &sleeper.word, "--on", node]);
        assert_eq!(lab.process(sleeper.agent.pid).unwrap().node, node);
        sleeper.is_whole(node);
    }
}

#[test]
fn the_files_of_a_volume_keep_the_numbers_that_they_had_before_a_journey() {
    let it = Apart::new("sleep-numbers");
    let lab = &it.lab;
    let watch = "import os, time\nwhile not time.sleep(0.05): print(os.stat('/srv/web/data')[1:3], flush=True)";
    let script = format!("touch /srv/web/data; exec /usr/bin/python3 -c \"{watch}\"");
    let pid = start(lab, "n1", &["--name", "web", "--volume", "/srv/web"], &script);
    let lines = || Vec::from_iter(must(lab, &["logs", "web"]).lines().map(String::from));
    until("it has begun", || !lines().is_empty());
    lab.move_tree(pid, "n2");
    it.at_home("for name in $(seq 50); do touch $name; done");
    lab.move_tree(pid, "n1");
    must(lab, &["hibernate", "--all"]);
    let seen = lines().len();
    reboot(lab);
    until("it goes on", || lines().len() > seen + 2);
    let mut numbers = lines();
    numbers.dedup();
    assert_eq!(numbers.len(), 1, "{numbers:?}");
}

#[test]
fn a_client_on_another_node_keeps_its_connection_and_a_new_one_waits() {
    let it = Apart::new("sleep-clients");
    let (lab, mut server) = (&it.lab, it.agent("server"));
    let (mut client, _run) = Agent::start_on(lab, "n2", &it.workshop, "client");
    does(&mut server, &["door = socket.create_server(('', 4711))"]);
    let call = format!(
        "socket.create_connection(('{}', 4711), timeout=50)",
        lab.layout().inside().0
    );
    does(&mut client, &[&format!("old = {call}")]);
    does(&mut server, &["old = door.accept()[0]"]);
    must(lab, &["hibernate", &server.pid.to_string()]);
    does(&mut client, &["_ = old.send(b'old')"]);
    client.send(&format!("{call}.send(b'new')"));
    assert_eq!(client.answer_within(std::time::Duration::from_secs(1)), None);
    must(lab, &["wake", &server.pid.to_string()]);
    assert_eq!(server.ask("old.recv(9), door.accept()[0].recv(9)"), "(b'old', b'new')");
}

#[test]
fn programs_wake_after_a_reboot_with_new_code_and_an_empty_run() {
    let it = Apart::new("sleep-reboot");
    let (lab, mut sleeper) = (&it.lab, Sleeper::start(&it));
    let scratch = [
        "os.makedirs('/run/app/deep', 0o750)",
        "_ = open('/run/app/deep/pid', 'w').write('closed')",
        "held = open('/run/app/held', 'w+')",
        "_ = held.write('held'), held.flush()",
        "log = open('log', 'a', buffering=1)",
    ];
    does(&mut sleeper.agent, &scratch);
    it.at_home("cp /bin/dash shell");
    let script = format!(
        "exec {OWN}/shell -c 'echo begun; until [ -e {OWN}/go ]; do sleep 0.1; done; echo $$ goes on; sleep 999'"
    );
    let flags = ["--name", "web", "--restart", "always", "--volume", "/srv/web"];
    let service = start(lab, "n1", &flags, &format!("exec 7<>/srv/web/data; {script}"));
    until_it_says(lab, service, "begun");
    must(lab, &["hibernate", "--all"]);
    it.at_home("cp /bin/true new; mv new shell; mv log log.1; touch log go; rm -r /run/app");
    reboot(lab);
    sleeper.is_whole("after the reboot");
    let found = sleeper
        .agent
        .ask("open('/run/app/deep/pid').read(), os.pread(held.fileno(), 9, 0), log.write('new\\n')");
    assert_eq!(found, "('closed', b'held', 4)");
    assert_eq!(it.at_home("cat log; stat -c %a /run/app/deep"), "new\n750\n");
    until("the service goes on", || {
        must(lab, &["logs", "web"]).contains(&format!("{service} goes on"))
    });
    assert_eq!(must(lab, &["logs", "web"]).matches("begun").count(), 1);
    sleeper.agent.send("os._exit(7)");
    assert_eq!(lab.wait(sleeper.agent.pid), ExitStatus::Code(7));
}

#[test]
fn a_single_node_is_updated_and_rebooted_under_its_programs() {
    let options = Options {
        nodes: 1,
        ..Options::default()
    };
    let it = Apart::with("sleep-alone", options);
    let (lab, mut sleeper) = (&it.lab, Sleeper::start(&it));
    it.at_home("cd /usr/lib/x86_64-linux-gnu; cp libc.so.6 new; echo >>new; mv new libc.so.6");

    let (mut attached, run) = Agent::start(lab, &it.workshop, "attached");
    fails(lab, &["reboot", "n1"], 1, "its caller waits");
    sleeper.is_whole("after a refusal");
    attached.send("os._exit(0)");
    run.wait();

    let told = must(lab, &["reboot", "--all", "--before", "true"]);
    assert!(told.contains("n1 has rebooted"), "{told}");
    assert_eq!(checkpoints(lab), [] as [PathBuf; 0]);
    sleeper.is_whole("after the reboot");
}

#[test]
fn a_woken_program_gets_its_pages_from_the_next_daemon_and_frees_the_disk() {
    let it = Apart::new("sleep-lazy");
    let (lab, mut sleeper) = (&it.lab, Sleeper::start(&it));
    let steps = [
        "noise = os.urandom(256 << 20)",
        "print_of = hashlib.md5(noise).digest()",
    ];
    does(&mut sleeper.agent, &steps);
    must(lab, &["hibernate", &sleeper.word]);
    must(lab, &["wake", &sleeper.word]);
    lab.signal_daemon("n1", 9);
    let holds_checkpoint = || {
        let all = std::fs::read_dir(format!("/proc/{}/fd", it.init("n1"))).unwrap();
        let mut targets = all.filter_map(|entry| std::fs::read_link(entry.ok()?.path()).ok());
        targets.any(|target| target.to_string_lossy().contains("/checkpoints/"))
    };
    assert!(holds_checkpoint());
    lab.start_daemon("n1");
    assert_eq!(sleeper.agent.ask("hashlib.md5(noise).digest() == print_of"), "True");
    sleeper.is_whole("with a new daemon");
    until("the file is closed", || !holds_checkpoint());
}

#[test]
fn a_page_that_the_disk_has_spoilt_ends_the_program() {
    let it = Apart::new("sleep-rot");
    let (lab, mut agent) = (&it.lab, it.agent("large"));
    does(&mut agent, &["noise = os.urandom(128 << 20)"]);
    must(lab, &["hibernate", &agent.pid.to_string()]);
    spoil(&checkpoints(lab)[0]);
    must(lab, &["wake", &agent.pid.to_string()]);
    assert!(matches!(lab.wait(agent.pid), ExitStatus::Signal { signal: 7, .. }));
    assert!(events(lab, "killed")[0].contains("its checkpoint cannot be read"));
}

#[test]
fn checkpoints_are_listed_verified_and_removed_from_any_node() {
    let it = Apart::new("sleep-list");
    let (lab, mut agent) = (&it.lab, it.agent("large"));
    does(&mut agent, &["noise = os.urandom(32 << 20)"]);
    let word = agent.pid.to_string();
    must(lab, &["hibernate", &word]);
    let service = start(lab, "n3", &["--name", "web", "--restart", "always"], "exec sleep 999");
    must(lab, &["hibernate", "web"]);
    let listed = rows(lab, &["--node", "n2", "checkpoints"]);
    let on = |node| listed.iter().find(|row| row["nodes"][0] == node).unwrap();
    assert_eq!((listed.len(), &on("n3")["programs"][0]["name"]), (2, &"web".into()));
    assert!(must(lab, &["ps", "--programs"]).contains("asleep "));
    assert!(rows(lab, &["ps", "--programs"])[0]["checkpoint_age_seconds"].is_u64());
    assert_eq!(must(lab, &["checkpoints", "verify"]).matches("is whole").count(), 2);

    spoil(&checkpoints(lab)[0]);
    fails(lab, &["--node", "n2", "checkpoints", "verify"], 1, "damaged");
    fails(lab, &["wake", &word], 1, "damaged");
    fails(lab, &["checkpoints", "rm", "nobody"], 3, "no checkpoint");
    must(
        lab,
        &["--node", "n2", "checkpoints", "rm", on("n1")["id"].as_str().unwrap()],
    );
    assert!(matches!(lab.wait(agent.pid), ExitStatus::Signal { signal: 9, .. }));
    must(lab, &["checkpoints", "rm", "web"]);
    until("the service starts anew", || {
        lab.ps().iter().any(|row| row.name.is_some() && row.pid != service)
    });
    assert_eq!(rows(lab, &["checkpoints"]).len(), 0);
}

#[test]
fn a_program_sleeps_on_while_its_checkpoint_or_its_files_do_not_fit() {
    let it = Apart::new("sleep-misfits");
    let (lab, mut sleeper) = (&it.lab, Sleeper::start(&it));
    let word = sleeper.word.clone();
    must(lab, &["hibernate", &word]);
    let [path] = &checkpoints(lab)[..] else {
        panic!("no single checkpoint")
    };
    let whole = std::fs::read(path).unwrap();
    assert!(!whole.windows(6).any(|it| it == b"ledger"), "it is not encrypted");
    let mut changed = whole.clone();
    changed[whole.len() - (2 << 20)] ^= 1;
    for (bytes, why) in [
        (&changed[..], "damaged"),
        (&whole[..whole.len() / 2], "cut off"),
        (b"#!/bin/sh", "no checkpoint"),
    ] {
        std::fs::write(path, bytes).unwrap();
        fails(lab, &["wake", &word], 1, why);
    }
    std::fs::write(path, whole).unwrap();

    it.at_home("touch -r ledger then; touch ledger");
    fails(lab, &["wake", &word], 4, "changed since the checkpoint");
    it.at_home("touch -r then ledger; mv ledger away");
    fails(lab, &["wake", &word], 4, "removed since the checkpoint");
    it.at_home("mv away ledger");
    let rival = start(
        lab,
        "n1",
        &[],
        &format!("exec 9<{OWN}/ledger; flock 9; echo locked; exec sleep 999"),
    );
    until_it_says(lab, rival, "locked");
    fails(lab, &["wake", &word], 4, "holds its lock");
    must(lab, &["stop", &rival.to_string()]);
    must(lab, &["wake", &word]);
    sleeper.is_whole("after failed wakes");

    must(lab, &["hibernate", &word]);
    it.at_home("rm ledger");
    fails(lab, &["stop", &word], 0, "ends as if it were killed");
    assert_eq!((state_of(lab, sleeper.agent.pid), checkpoints(lab)), (None, Vec::new()));
}

#[test]
fn a_stop_and_a_drain_wake_a_program_first_and_what_cannot_sleep_runs_on() {
    let it = Apart::new("sleep-ends");
    let lab = &it.lab;
    let script = "trap 'echo clean; exit' TERM; echo begun; sleep 999 & wait";
    let service = start(lab, "n1", &["--name", "web", "--restart", "always"], script);
    until_it_says(lab, service, "begun");
    must(lab, &["hibernate", "web"]);
    must(lab, &["restart", "web"]);
    assert_eq!(must(lab, &["logs", &service.to_string()]), "begun\nclean\n");
    until("it has begun again", || {
        must(lab, &["logs", "web"]).ends_with("begun\n")
    });
    must(lab, &["hibernate", "web"]);
    must(lab, &["--node", "n2", "stop", "web"]);
    assert!(must(lab, &["logs", "web"]).ends_with("begun\nclean\n"));

    let (mut attached, run) = Agent::start(lab, &it.workshop, "attached");
    fails(lab, &["hibernate", &attached.pid.to_string()], 4, "its caller waits");
    attached.send("os._exit(0)");
    run.wait();
    let pid = start(lab, "n1", &["--name", "job"], "exec sleep 999");
    lab.move_process(pid, "n2");
    let to_its_home = format!("dunlin move --tree {pid} n1");
    fails(lab, &["--node", "n2", "hibernate", "--all"], 2, &to_its_home);
    must(lab, &["hibernate", "job"]);
    fails(
        lab,
        &["run", "-d", "--name", "job", "true"],
        125,
        "is called job already",
    );
    must(lab, &["drain", "n1"]);
    assert!(lab.process(pid).is_some_and(|row| row.node != "n1"));
}

#[test]
fn a_full_disk_harms_neither_the_program_nor_another_checkpoint() {
    let options = Options {
        disk_bytes: Some(96 << 20),
        ..Options::default()
    };
    let it = Apart::with("sleep-full", options);
    let (lab, mut first, mut second) = (&it.lab, Sleeper::start(&it), it.agent("large"));
    must(lab, &["hibernate", &first.word]);
    does(&mut second, &["noise = os.urandom(96 << 20)"]);
    fails(lab, &["hibernate", &second.pid.to_string()], 1, "No space left");
    assert_eq!(second.ask("len(noise) >> 20"), "96");
    assert_eq!(checkpoints(lab).len(), 1);
    must(lab, &["wake", &first.word]);
    first.is_whole("after the disk was full");
}

#[test]
fn a_signal_that_comes_while_the_checkpoint_is_written_is_not_lost() {
    let it = Apart::new("sleep-signal");
    let (lab, mut agent) = (&it.lab, it.agent("large"));
    let steps = [
        "import signal",
        "heard, noise = [], os.urandom(512 << 20)",
        "_ = signal.signal(signal.SIGUSR1, lambda *_: heard.append(1))",
    ];
    does(&mut agent, &steps);
    let word = agent.pid.to_string();
    let process = agent.on_machine().status().unwrap().tgid;
    let process = rustix::process::Pid::from_raw(process).unwrap();
    std::thread::scope(|scope| {
        scope.spawn(|| must(lab, &["hibernate", &word]));
        until("the file is begun", || !checkpoints(lab).is_empty());
        rustix::process::kill_process(process, rustix::process::Signal::USR1).unwrap();
    });
    must(lab, &["wake", &word]);
    assert_eq!(agent.ask("heard"), "[1]");
}

#[test]
fn a_program_that_is_not_named_stays_awake() {
    let it = Apart::new("sleep-partners");
    let (lab, mut server, mut client) = (&it.lab, it.agent("server"), it.agent("client"));
    let (of_server, of_client) = (server.pid.to_string(), client.pid.to_string());
    does(
        &mut server,
        &[
            "door = socket.socket(socket.AF_UNIX)",
            "door.bind('door')",
            "door.listen()",
        ],
    );
    does(
        &mut client,
        &[
            "line = socket.socket(socket.AF_UNIX)",
            "line.connect('door')",
            "_ = line.send(b'said')",
        ],
    );
    does(&mut server, &["line = door.accept()[0]"]);
    fails(lab, &["hibernate", &of_client], 4, "name both programs");
    assert!(must(lab, &["hibernate", &of_client, &of_server]).contains("2 processes of 2 runs"));
    must(lab, &["wake", &of_server]);
    assert_eq!(server.ask("line.recv(9), line.close()"), "(b'said', None)");
    does(&mut client, &["line.close()"]);
    must(lab, &["hibernate", &of_client]);
    assert_eq!(server.ask("1 + 1"), "2");
}

/// A program that runs when the power fails is lost, as without dunlin. One that has been said to sleep never is.
#[test]
fn a_power_cut_leaves_a_whole_checkpoint_or_none() {
    for command in ["hibernate", "wake"] {
        let it = Apart::new("sleep-cuts");
        let (lab, (mut steps, stride)) = (&it.lab, kill_steps(60));
        let cut = || drop([must(lab, &["lab", "off", "n1"]), must(lab, &["lab", "on", "n1"])]);
        for round in 0.. {
            it.lab.node("n1").run(&["mkdir", "-p", OWN]).wait();
            let mut sleeper = Sleeper::named(&it, &format!("sleeper{round}"));
            let (pid, word) = (sleeper.agent.pid, sleeper.word.clone());
            if command == "wake" {
                must(lab, &["hibernate", &word]);
            }
            let is_done = cut_power_in(lab, "n1", steps, cut, || lab.dunlin(&[command, &word]).status.success());
            let sleeps = state_of(lab, pid) == Some('H');
            let when = format!("after a cut at step {steps} of {command}");
            assert_eq!(checkpoints(lab).len(), usize::from(sleeps), "{when}");
            assert!(!is_done || sleeps == (command == "hibernate"), "{when}");
            if sleeps {
                must(lab, &["wake", &word]);
                sleeper.is_whole(&when);
                must(lab, &["stop", &word]);
            }
            if is_done {
                break;
            }
            steps += stride;
        }
    }
}

/// Kills the daemon in each `command`, some steps later each time. The program must then run or sleep, and pass `check` after a wake.
pub fn kill_daemons_in(lab: &Lab, [command, word]: [&str; 2], stride: u64, mut check: impl FnMut(&str)) {
    let (mut steps, stride) = kill_steps(stride);
    loop {
        if command == "wake" {
            must(lab, &["hibernate", word]);
        }
        lab.signal_daemon("n1", 9);
        lab.start_daemon_with_fuse("n1", steps);
        let (is_done, has_survived) = while_fused(lab, "n1", None, || lab.dunlin(&[command, word]).status.success());
        let when = format!("after a kill at step {steps} of {command}");
        println!("{when}: done {is_done}");
        must(lab, &["wake", word]);
        check(&when);
        assert_eq!(checkpoints(lab), [] as [PathBuf; 0], "{when}");
        if is_done && has_survived {
            return;
        }
        steps += stride;
    }
}

fn kill_in(name: &str, command: &str, stride: u64) {
    let it = Apart::new(name);
    let mut sleeper = Sleeper::start(&it);
    let (word, mut child) = (sleeper.word.clone(), sleeper.agent.fork("child"));
    kill_daemons_in(&it.lab, [command, &word], stride, |when| {
        sleeper.is_whole(when);
        assert_eq!(child.ask("shared[5 << 20]"), sleeper.turns.to_string(), "{when}");
    });
}

#[test]
fn a_program_outlives_daemons_that_are_killed_while_it_falls_asleep() {
    kill_in("sleep-kills", "hibernate", 25);
}

#[test]
fn a_program_outlives_daemons_that_are_killed_while_it_wakes() {
    kill_in("wake-kills", "wake", 25);
}
