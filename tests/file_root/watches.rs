//! An inotify instance reports the changes of its file root on every node.

use super::fifos::NARROW;
use super::{Apart, OWN, does};
use crate::support::agent::Agent;
use crate::support::commands::{must, start};
use crate::support::until_it_says;

/// `watch` asks for IN_CREATE. `events(N)` waits for so many events, by epoll(7) with an edge trigger.
const SETUP: [&str; 4] = [
    "import select, struct; c = ctypes.CDLL(None, use_errno=True); n = c.inotify_init1(os.O_NONBLOCK | os.O_CLOEXEC)",
    "watch = lambda path, mask=0: max(c.inotify_add_watch(n, path.encode(), 0x100 | mask), 0) or errno.errorcode[ctypes.get_errno()]",
    "e = select.epoll(); e.register(n, select.EPOLLIN | select.EPOLLET); f = open(n, 'rb', 0); one = lambda: f.read(32) or e.poll() and one()",
    "events = lambda count: [(it[0], it[16:].rstrip(bytes(1)).decode()) for it in (one() for _ in range(count))]",
];

fn watcher(it: &Apart, made_on: &str) -> Agent {
    let mut agent = it.agent("watcher");
    if made_on != "n1" {
        it.lab.move_process(agent.pid, made_on);
    }
    does(&mut agent, &SETUP);
    assert_eq!(agent.ask("watch('.')"), "1");
    agent
}

#[test]
fn each_event_comes_once_and_in_order_while_the_watcher_moves() {
    let it = Apart::new("watch-order");
    let (mut agent, mut writer) = (watcher(&it, "n1"), it.agent("writer"));
    does(
        &mut writer,
        &["import itertools; [os.mkdir(str(n)) for n in range(999)]"],
    );
    it.lab.move_verified(agent.pid, "n2");
    writer.send("next(n for n in itertools.count(999) if os.path.exists('/var/tmp/stop') or os.mkdir(str(n)) or time.sleep(0.002)), os.mkdir('end')");
    agent.send("seen = [int(name) for name in iter(lambda: events(1)[0][1], 'end')]");
    for node in ["n3", "n1", "n3", "n2"] {
        it.lab.move_process(agent.pid, node);
    }
    it.at_home(": >/var/tmp/stop");
    assert_eq!(
        agent.ask(&format!("seen == list(range({}[0]))", writer.answer())),
        "True"
    );
}

#[test]
fn an_instance_that_is_made_away_from_home_watches_both_nodes_and_outlasts_a_drain() {
    let it = Apart::new("watch-away");
    let mut agent = watcher(&it, "n2");
    does(
        &mut agent,
        &["shared = sys.argv[1] + '/inbox'; os.mkdir(shared); os.chdir('/var/tmp')"],
    );
    assert_eq!(
        agent.ask("watch(shared), watch('/proc/self/cwd'), watch('own'), c.inotify_rm_watch(n, 1)"),
        "(2, 3, 1, 0)"
    );
    assert_eq!(agent.ask("events(1), c.inotify_rm_watch(n, 1)"), "([(1, '')], -1)");
    for node in ["n1", "n2"] {
        it.lab.signal_daemon(node, 9);
        it.lab.start_daemon(node);
    }
    it.at_home("mkdir ../home");
    assert_eq!(agent.ask("events(1), os.path.isdir('home')"), "([(3, 'home')], True)");
    let pid = agent.pid;
    let mut check = |name: &str| {
        let seen = agent.ask(&format!(
            "[os.mkdir(it + '/{name}') or events(1)[0] for it in (shared, '.')]"
        ));
        assert_eq!(seen, format!("[(2, '{name}'), (3, '{name}')]"));
    };
    check("restarted");
    it.lab.move_process(pid, "n3");
    check("moved");
    it.lab.move_process(pid, "n1");
    check("returned");
    must(&it.lab, &["drain", "n1"]);
    must(&it.lab, &["lab", "off", "n1"]);
    check("drained");
}

#[test]
fn a_user_gets_the_errors_that_it_gets_at_home() {
    let it = Apart::new("watch-errors");
    it.at_home("mkdir -m 700 private; mkdir private/open; ln -s private link; : >file");
    let mut agent = watcher(&it, "n1");
    does(&mut agent, &["os.setuid(1234)"]);
    let calls = "[watch(it) for it in ('private', 'private/open', 'link', '/proc/1/root', '', 'x' * 5000)], \
                 watch('file', 1 << 24), watch('link', 1 << 25), c.inotify_add_watch(n, 0, 2), c.inotify_init1(1)";
    let at_home = agent.ask(calls);
    assert_eq!(at_home.matches("EACCES").count(), 4, "{at_home}");
    it.lab.move_process(agent.pid, "n2");
    assert_eq!(agent.ask(calls), at_home);
}

#[test]
fn tail_follows_a_log_that_is_written_at_home() {
    let it = Apart::new("watch-log");
    // tail(1) polls the files of overlayfs.
    it.at_home(&format!("mount -t tmpfs logs {OWN}"));
    let (mut writer, mut written) = (it.agent("writer"), String::from("first\n"));
    does(&mut writer, &["log = open('log', 'w', 1); print('first', file=log)"]);
    let pid = start(&it.lab, "n1", &[], &format!("exec tail -f -s 9999 {OWN}/log"));
    until_it_says(&it.lab, pid, &written);
    for node in ["n2", "n3", "n1", "n3", "n2"] {
        it.lab.move_process(pid, node);
        does(&mut writer, &[&format!("print('{node}', file=log)")]);
        written += &format!("{node}\n");
        until_it_says(&it.lab, pid, &written);
    }
}

#[test]
fn a_truncation_on_another_node_closes_no_file() {
    let it = Apart::new("watch-truncation");
    it.at_home("touch named opened");
    let (mut agent, mut writer) = (watcher(&it, "n1"), it.agent("writer"));
    it.lab.move_process(writer.pid, "n2");
    does(&mut agent, &["IN_CLOSE_WRITE = 8; watch('.', IN_CLOSE_WRITE)"]);
    does(
        &mut writer,
        &["os.truncate('named', 1); f = open('opened', 'w'); os.mkdir('end')"],
    );
    assert_eq!(agent.ask("events(1)"), "[(1, 'end')]");
}

#[test]
fn a_move_repeats_no_number_and_opens_no_watched_directory() {
    let it = Apart::new("watch-numbers");
    it.at_home(&format!("mount -t tmpfs top {OWN}"));
    let mut agent = watcher(&it, "n1");
    does(&mut agent, &["IN_OPEN = 0x20; watch('.', IN_OPEN); os.chdir('/')"]);
    let (at_home, shared) = ("'/var/tmp'", "sys.argv[1]");
    let steps = [(at_home, "n2"), (shared, "n3"), (shared, "n1"), (at_home, "n2")];
    for (number, (path, next)) in (2..).zip(steps) {
        let removed = agent.ask(&format!("c.inotify_rm_watch(n, watch({path})), events(1)"));
        assert_eq!(removed, format!("(0, [({number}, '')])"));
        it.lab.move_process(agent.pid, next);
    }
}

#[test]
fn a_new_watch_of_the_file_root_reports_its_changes_or_fails() {
    let it = Apart::new("watch-unrelayed");
    let mut agent = it.agent("watcher");
    does(&mut agent, &SETUP);
    does(
        &mut agent,
        &["shared = sys.argv[1] + '/inbox'; os.makedirs(shared + '/more'); watch(shared)"],
    );
    it.lab.move_process(agent.pid, "n2");
    assert_eq!(
        agent.ask("watch('.'), watch('none'), watch(shared + '/more')"),
        "('ENOSPC', 'ENOENT', 2)"
    );

    does(&mut agent, &NARROW);
    assert_eq!(agent.ask("narrow(292, n := narrow(291), low(b'.'), 0x100)"), "1");
    it.at_home("mkdir new");
    assert_eq!(agent.ask("os.read(n, 32)[16:19], narrow(293, n, 1)"), "(b'new', 0)");
}
