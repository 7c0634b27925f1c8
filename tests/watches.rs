//! Programs that watch files by inotify(7).

use crate::support::Workshop;
use crate::support::agent::{Agent, agent_spec};
use crate::support::commands::{must, start};
use crate::support::until_it_says;
use dunlin_lab::{Lab, Options};
use std::io::Write;

const CREATE: u32 = 0x100;
const MODIFY: u32 = 2;

/// A program with the instance `n`. `event()` gives the number and the mask of its next event.
fn watcher(name: &str) -> (Lab, Workshop, Agent) {
    let (lab, workshop) = (Lab::up(name, &Options::default()), Workshop::new(name));
    let mut agent = Agent::start_detached(&lab, &workshop, "watcher");
    agent.ask("import struct; c = ctypes.CDLL(None); n = c.inotify_init1(os.O_NONBLOCK)");
    agent.ask("event = lambda: struct.unpack_from('iI', os.read(n, 999))");
    (lab, workshop, agent)
}

#[track_caller]
fn is_refused(lab: &Lab, agent: &Agent, words: &str) {
    let moved = lab.dunlin(&["move", &agent.pid.to_string(), "n2"]);
    let said = String::from_utf8_lossy(&moved.stderr);
    assert!(moved.status.code() == Some(4) && said.contains(words), "{said}");
}

#[test]
fn a_program_that_leaves_its_files_watches_those_of_the_destination() {
    let (lab, _workshop, mut agent) = watcher("watch-own");
    agent.ask("c.inotify_rm_watch(n, c.inotify_add_watch(n, b'/usr', 2)); event()");
    agent.ask("os.makedirs('/opt/site'); open('/opt/site/file', 'w').close()");
    agent.ask(&format!(
        "c.inotify_add_watch(n, b'/opt/site', {CREATE}), c.inotify_add_watch(n, b'/opt/site/file', {MODIFY})"
    ));
    let missing = format!("{:?}", lab.can_move_without_files(agent.pid, "n2"));
    assert!(
        missing.contains("/opt/site") && missing.contains("inotify"),
        "{missing}"
    );
    let on_n2 = |script| must(&lab, &["--node", "n2", "run", "--", "sh", "-c", script]);
    on_n2("mkdir -p /opt/site; : >/opt/site/file");
    must(
        &lab,
        &["move", &agent.pid.to_string(), "n2", "--leave-files", "--verify"],
    );
    on_n2(": >/opt/site/new");
    assert_eq!(agent.ask("event()"), format!("(2, {CREATE})"));
    on_n2("echo >>/opt/site/file");
    assert_eq!(agent.ask("event()"), format!("(3, {MODIFY})"));
    assert_eq!(agent.ask("c.inotify_add_watch(n, b'/usr', 2)"), "4");
}

#[test]
fn a_move_that_would_lose_events_is_refused() {
    let (lab, workshop, mut agent) = watcher("watch-loss");
    let mut writer = Agent::start_detached(&lab, &workshop, "writer");
    writer.ask("log = open('log', 'wb', 0)");
    agent.ask(&format!("c.inotify_add_watch(n, b'log', {MODIFY})"));
    is_refused(&lab, &agent, &format!("process {} writes", writer.pid));
    writer.ask("log.write(b'x'), log.close()");
    is_refused(&lab, &agent, "events wait in it");
    assert_eq!(agent.ask("event()"), format!("(1, {MODIFY})"));
    let mut child = agent.fork("child");
    lab.move_tree(agent.pid, "n2");
    agent.ask("os.truncate('log', 0)");
    assert_eq!(child.ask("event()"), format!("(1, {MODIFY})"));
}

#[test]
fn a_user_gets_no_watch_of_a_directory_that_is_private_on_the_destination() {
    let (lab, _workshop, mut agent) = watcher("watch-user");
    must(&lab, &["--node", "n2", "run", "--", "mkdir", "-pm700", "/opt/site"]);
    agent.ask("os.makedirs('/opt/site'); os.chmod('watcher.answers', 0o666); os.setuid(1234)");
    assert_eq!(agent.ask("c.inotify_add_watch(n, b'/opt/site', 2)"), "1");
    let moved = lab.dunlin(&["move", &agent.pid.to_string(), "n2", "--leave-files"]);
    assert!(
        String::from_utf8_lossy(&moved.stderr).contains("may not be opened by user 1234"),
        "{moved:?}"
    );
}

#[test]
fn a_watch_in_a_volume_follows_its_program() {
    let (lab, workshop) = (
        Lab::up("watch-volume", &Options::default()),
        Workshop::new("watch-volume"),
    );
    must(
        &lab,
        &["--node", "n1", "run", "--", "mkdir", "-p", "/var/tmp/data/inbox"],
    );
    let (script, home) = (crate::support::program("agent.py"), workshop.path(""));
    let command = format!(
        "cd /; exec /usr/bin/python3 {} {} watcher",
        script.display(),
        home.display()
    );
    let pid = start(&lab, "n1", &["--volume", "/var/tmp/data"], &command);
    let mut agent = Agent::attach(&workshop, "watcher", pid);
    agent.ask("c = ctypes.CDLL(None); n = c.inotify_init1(os.O_NONBLOCK)");
    assert_eq!(
        agent.ask(&format!("c.inotify_add_watch(n, b'/var/tmp/data/inbox', {CREATE})")),
        "1"
    );
    for node in ["n2", "n3", "n1"] {
        lab.move_process(pid, node);
        let owner = || crate::support::commands::rows(&lab, &["volumes"])[0]["node"] == node;
        crate::support::until("the volume has followed", owner);
        agent.ask(&format!("os.mkdir('/var/tmp/data/inbox/{node}')"));
        assert_eq!(agent.ask("os.read(n, 99)[16:18]"), format!("b'{node}'"));
    }
}

#[test]
fn tail_follows_a_shared_file() {
    let (lab, workshop) = (Lab::up("watch-tail", &Options::default()), Workshop::new("watch-tail"));
    let (path, mut written) = (workshop.file("log", "first\n"), String::from("first\n"));
    let pid = start(&lab, "n1", &[], &format!("exec tail -F {}", path.display()));
    until_it_says(&lab, pid, &written);
    for node in ["n2", "n3", "n1", "n3", "n2"] {
        lab.move_process(pid, node);
        writeln!(std::fs::File::options().append(true).open(&path).unwrap(), "{node}").unwrap();
        written += &format!("{node}\n");
        until_it_says(&lab, pid, &written);
    }
}

#[test]
fn a_drain_moves_a_watcher_and_its_node_can_go() {
    let (lab, workshop) = (
        Lab::up("watch-drain", &Options::default()),
        Workshop::new("watch-drain"),
    );
    let pid = lab.node("n2").run_detached_as(agent_spec(&workshop, "watcher"));
    let mut agent = Agent::attach(&workshop, "watcher", pid);
    agent.ask(&format!(
        "c = ctypes.CDLL(None); n = c.inotify_init(); c.inotify_add_watch(n, b'/var/tmp', {CREATE})"
    ));
    must(&lab, &["drain", "n2"]);
    must(&lab, &["lab", "off", "n2"]);
    assert_eq!(
        agent.ask("os.mkdir('/var/tmp/seen') or os.read(n, 99)[16:20]"),
        "b'seen'"
    );
}
