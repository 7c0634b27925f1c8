//! A terminal's keys and hang-up reach a process group that has no surrogate on the node of the session's leader.

use crate::file_root::does;
use crate::group_signals::shell_with_terminal;
use crate::support::agent::Agent;
use crate::support::{Workshop, until};
use dunlin_lab::{Lab, Options};

const BLOCKS: &str = "signal.pthread_sigmask(signal.SIG_BLOCK, [1, 2, signal.SIGTTOU])";
const SENTRIES: &str = "subprocess.getoutput('cat /proc/[0-9]*/comm').count('dunlin-sentry')";

/// A child that leads a process group on n2.
fn moved_job(lab: &Lab, shell: &mut Agent, name: &str) -> Agent {
    let mut job = shell.fork(name);
    does(&mut job, &["os.setpgid(0, 0)"]);
    lab.move_process(job.pid, "n2");
    job
}

fn ends(mut child: Agent, parent: &mut Agent) {
    child.send("os._exit(0)");
    does(parent, &[&format!("os.waitpid({}, 0)", child.pid)]);
}

/// Types Ctrl-C by TIOCSTI, and then ends the shell.
fn gets_key_and_hang_up(member: &mut Agent, mut shell: Agent) {
    assert_eq!(member.ask("signal.sigpending()"), "set()");
    does(&mut shell, &["import fcntl; fcntl.ioctl(0, 0x5412, b'\\x03')"]);
    until("it has the key", || member.ask("2 in signal.sigpending()") == "True");
    shell.send("os._exit(0)");
    until("it has the hang-up", || {
        member.ask("1 in signal.sigpending()") == "True"
    });
}

#[test]
fn a_terminal_reaches_an_orphan_of_another_user() {
    let (lab, workshop) = (Lab::up("front-user", &Options::default()), Workshop::new("front-user"));
    let (mut shell, _run) = shell_with_terminal(&lab, &workshop);
    does(&mut shell, &[BLOCKS]);
    let mut job = shell.fork("job");
    does(&mut job, &["os.setpgid(0, 0), os.setresuid(1234, 0, 0)"]);
    lab.move_process(job.pid, "n2");
    let mut orphan = job.fork("orphan");
    let answers = workshop.path("orphan.answers");
    does(
        &mut orphan,
        &[&format!("os.chmod({answers:?}, 0o666), os.setuid(4321)")],
    );
    does(&mut shell, &[&format!("os.tcsetpgrp(0, {})", job.pid)]);
    ends(job, &mut shell);
    assert!(shell.ask("os.wait()").starts_with("ChildProcessError"));
    assert_eq!(shell.ask(SENTRIES), "1");
    gets_key_and_hang_up(&mut orphan, shell);
}

#[test]
fn a_terminal_reaches_a_member_whose_parent_has_left_the_group() {
    for is_subreaper in [0, 1] {
        let name = format!("front-parent{is_subreaper}");
        let (lab, workshop) = (Lab::up(&name, &Options::default()), Workshop::new(&name));
        let (mut shell, _run) = shell_with_terminal(&lab, &workshop);
        let reaps = format!("ctypes.CDLL(None).prctl(36, {is_subreaper}, 0, 0, 0)");
        does(&mut shell, &[BLOCKS, &reaps]);
        let mut job = moved_job(&lab, &mut shell, "job");
        let mut parent = job.fork("parent");
        let mut member = parent.fork("member");
        does(&mut parent, &["os.setpgid(0, 0)"]);
        does(&mut shell, &[&format!("os.tcsetpgrp(0, {})", job.pid)]);
        ends(job, &mut shell);
        let children = "open('/proc/thread-self/children').read().split()";
        let expected = Vec::from_iter((is_subreaper == 1).then(|| format!("'{}'", parent.pid)));
        assert_eq!(shell.ask(children), format!("[{}]", expected.concat()));
        gets_key_and_hang_up(&mut member, shell);
    }
}

#[test]
fn a_terminal_reaches_the_orphan_of_a_job_that_has_returned_in_the_background() {
    let (lab, workshop) = (Lab::up("front-back", &Options::default()), Workshop::new("front-back"));
    let (mut shell, _run) = shell_with_terminal(&lab, &workshop);
    does(&mut shell, &[BLOCKS]);
    let mut job = moved_job(&lab, &mut shell, "job");
    let mut parent = job.fork("parent");
    let mut orphan = parent.fork("orphan");
    ends(parent, &mut job);
    lab.move_process(job.pid, "n1");
    does(&mut shell, &[&format!("os.tcsetpgrp(0, {})", job.pid)]);
    gets_key_and_hang_up(&mut orphan, shell);
}

#[test]
fn a_leader_stays_while_only_a_sentry_reaches_its_foreground() {
    let (lab, workshop) = (Lab::up("front-stay", &Options::default()), Workshop::new("front-stay"));
    let (mut shell, _run) = shell_with_terminal(&lab, &workshop);
    does(&mut shell, &[BLOCKS]);
    let mut job = moved_job(&lab, &mut shell, "job");
    let mut orphan = job.fork("orphan");
    does(&mut shell, &[&format!("os.tcsetpgrp(0, {})", job.pid)]);
    ends(job, &mut shell);
    let obstacles = lab.can_move(shell.pid, None);
    let is_named = obstacles
        .iter()
        .any(|it| it.why.contains("would miss the terminal's keys"));
    assert!(is_named, "{obstacles:?}");
    lab.move_process(orphan.pid, "n3");
    orphan.send("os._exit(0)");
    until("the sentry has ended", || shell.ask(SENTRIES) == "0");
    lab.move_process(shell.pid, "n3");
}
