//! The freeze takes the family and the rights that a tree has got while its memory went ahead.

use crate::busy_trees::{move_while, slow_links, until_it_gets_a_plan};
use crate::support::Workshop;
use crate::support::agent::Agent;
use dunlin_lab::Lab;
use dunlin_proto::control::{MoveMode, MoveReport};
use dunlin_proto::ids::Pid;
use std::collections::BTreeSet;
use std::os::unix::fs::PermissionsExt;

const FAMILY: &str = "os.getpid(), os.getppid(), os.getpgrp(), os.getsid(0)";
/// The rights of each thread.
const RIGHTS: &str = "[line for task in sorted(os.listdir('/proc/self/task')) for line in open(f'/proc/self/task/{task}/status') \
    if line.startswith(('Uid', 'Gid', 'Groups', 'Cap', 'NoNewPrivs', 'Seccomp'))]";
/// Adds a seccomp filter that allows each call.
const FILTER: &str = "import struct; allow = ctypes.create_string_buffer(struct.pack('HBBI', 6, 0, 0, 0x7fff0000)); \
    assert ctypes.CDLL(None).syscall(317, 1, 1, struct.pack('HP', 1, ctypes.addressof(allow))) == 0";

struct Tree {
    lab: Lab,
    _workshop: Workshop,
    root: Agent,
}

impl Tree {
    fn new(name: &str) -> Tree {
        let lab = Lab::up(name, &slow_links());
        let workshop = Workshop::new(name);
        // Agents of any user append their answers.
        std::fs::set_permissions(workshop.path(""), PermissionsExt::from_mode(0o777)).unwrap();
        let mut root = Agent::start_detached(&lab, &workshop, "root");
        root.ask("os.umask(0), os.chmod(sys.argv[1] + '/root.commands', 0o666)");
        root.ask("os.chmod(sys.argv[1] + '/root.answers', 0o666)");
        Tree {
            lab,
            _workshop: workshop,
            root,
        }
    }

    /// Moves it to n2. `change` returns the other agents. Each must move in the first attempt, and answer `question` as before.
    fn moves(&mut self, question: &str, change: impl FnOnce(&mut Agent) -> Vec<Agent>) -> Vec<MoveReport> {
        self.root.ask("data = os.urandom(14 << 20)");
        let (reports, (mut others, before)) = move_while(&self.lab, self.root.pid, "n2", || {
            let mut others = change(&mut self.root);
            let before = answers(&mut self.root, &mut others, question);
            (others, before)
        });
        let moved = BTreeSet::from_iter(reports.iter().map(|report| report.pid));
        let all = BTreeSet::from_iter(others.iter().chain([&self.root]).map(|agent| agent.pid));
        assert_eq!(moved, all);
        assert_eq!((reports[0].attempts, reports[0].mode), (1, MoveMode::Hybrid));
        assert_eq!(answers(&mut self.root, &mut others, question), before);
        reports
    }
}

fn answers(root: &mut Agent, others: &mut [Agent], question: &str) -> Vec<String> {
    let all = Vec::from_iter(others.iter_mut().chain([root]).map(|agent| agent.ask(question)));
    assert!(all.iter().all(|answer| !answer.contains("Error")), "{all:?}");
    all
}

#[track_caller]
fn does(agent: &mut Agent, command: &str) {
    assert_eq!(agent.ask(&format!("{command}; pass")), "done", "{command}");
}

/// Ends a child, and has its parent wait for it with these further flags.
fn end(parent: &mut Agent, mut child: Agent, flags: &str) {
    child.send("os._exit(5)");
    let status = format!("os.waitid(os.P_PID, {}, os.WEXITED | {flags}).si_status", child.pid);
    assert_eq!(parent.ask(&status), "5");
}

/// A grandchild whose parent takes a step, forks it, and ends.
fn orphan(grandparent: &mut Agent, name: &str, step: &str) -> Agent {
    let mut parent = grandparent.fork(&format!("parent-of-{name}"));
    does(&mut parent, step);
    let orphan = parent.fork(name);
    end(grandparent, parent, "0");
    orphan
}

fn parents_end(name: &str, is_subreaper: bool) {
    let mut tree = Tree::new(name);
    let subreaper = format!("ctypes.CDLL(None).prctl(36, {}, 0, 0, 0)", u8::from(is_subreaper));
    does(&mut tree.root, &subreaper);
    let [mut reaped, mut zombie, mut leader] = ["reaped", "zombie", "leader"].map(|name| tree.root.fork(name));
    does(&mut leader, "os.setsid()");
    let mut planned = vec![reaped.fork("first"), zombie.fork("second")];
    until_it_gets_a_plan(&mut planned[1]);
    let unreaped: Pid = zombie.pid;
    tree.moves(FAMILY, |root| {
        end(root, reaped, "0");
        end(root, zombie, "os.WNOWAIT");
        planned.push(orphan(root, "plain", "pass"));
        planned.push(orphan(root, "of-group", "os.setpgrp()"));
        planned.push(orphan(&mut leader, "of-session", "pass"));
        // Only a subreaper keeps a daemon in its tree.
        planned.extend(is_subreaper.then(|| orphan(root, "daemon", "os.setsid()")));
        planned.push(leader);
        planned
    });
    assert_eq!(tree.root.ask("os.wait()"), format!("({unreaped}, {})", 5 << 8));
    assert_eq!(tree.root.ask("os.waitpid(-1, os.WNOHANG)"), "(0, 0)");
}

#[test]
fn orphans_move_with_their_session() {
    parents_end("late-orphans", false);
}

#[test]
fn orphans_move_with_their_subreaper() {
    parents_end("late-adopted", true);
}

#[test]
fn processes_change_their_users_and_filters() {
    let mut tree = Tree::new("late-rights");
    does(&mut tree.root, "import threading");
    let [mut borrowing, mut returning, mut threaded] =
        ["borrowing", "returning", "threaded"].map(|name| tree.root.fork(name));
    does(&mut returning, "os.setegid(33), os.seteuid(33)");
    does(
        &mut threaded,
        "threading.Thread(target=time.sleep, args=[1000]).start()",
    );
    until_it_gets_a_plan(&mut threaded);
    tree.moves(RIGHTS, |root| {
        does(&mut borrowing, "os.setgroups([7]), os.setegid(33), os.seteuid(33)");
        does(&mut returning, "os.seteuid(0), os.setegid(0)");
        does(&mut threaded, FILTER);
        does(&mut threaded, "os.setgid(34), os.setuid(34)");
        let privileged = root.fork("privileged");
        does(root, "os.setuid(35)");
        vec![borrowing, returning, threaded, privileged]
    });
}

#[test]
fn new_children_inherit_a_filter_and_need_no_right_to_fork() {
    let mut tree = Tree::new("late-filter");
    does(&mut tree.root, FILTER);
    tree.moves(&format!("{RIGHTS}, hashlib.sha256(data).hexdigest()"), |root| {
        let [plain, mut stricter, mut limited] = ["plain", "stricter", "limited"].map(|name| root.fork(name));
        does(&mut stricter, FILTER);
        does(&mut limited, "import resource; data = data[:1 << 20]");
        does(
            &mut limited,
            "os.setuid(36), resource.setrlimit(resource.RLIMIT_NPROC, (1, 1))",
        );
        vec![plain, stricter, limited]
    });
}
