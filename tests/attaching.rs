//! `dunlin attach` returns from any node to a program that was started with `run -d -t`.

use crate::support::commands::{must, start};
use crate::support::outside::Outside;
use crate::support::until;
use dunlin_lab::harness::binary_under_test;
use dunlin_lab::{Lab, Options};
use dunlin_proto::ids::Pid;
use std::os::unix::process::CommandExt;
use std::process::Command;

fn lab_with_shell(name: &str) -> (Lab, String) {
    let lab = Lab::up(name, &Options::default());
    let flags = ["-t", "--name", "work", "--cwd", "/"];
    let pid = start(&lab, "n1", &flags, "TERM=dumb HISTFILE= exec bash --norc -i");
    (lab, pid.to_string())
}

/// A user at a terminal of 31 rows and 97 columns. The last line has the exit code.
fn attach(lab: &Lab, node: &str) -> Outside {
    let script = "exec timeout 100 script -qec \"stty rows 31 cols 97; $0 --lab $1 --node $2 attach work; echo code \\$?\" /dev/null";
    let mut user = Outside::start(
        lab,
        &[
            "sh",
            "-c",
            script,
            binary_under_test().to_str().unwrap(),
            lab.name(),
            node,
        ],
    );
    sees(&mut user, "detaches");
    user
}

#[track_caller]
fn sees(user: &mut Outside, words: &str) {
    while !next_line(user).contains(words) {}
}

#[track_caller]
fn next_line(user: &mut Outside) -> String {
    let line = user.line();
    println!("{line:?}");
    line
}

#[track_caller]
fn counts(user: &mut Outside, number: u32) {
    user.say("echo count $((++n)) $(stty size)");
    sees(user, &format!("count {number} 31 97"));
}

#[test]
fn a_user_keeps_typing_while_the_shell_moves_and_returns_to_it_from_any_node() {
    let (lab, pid) = lab_with_shell("attach-moves");
    let mut user = attach(&lab, "n3");
    for (number, node) in (1..).zip(["n2", "n3", "n1", "n2"]) {
        user.say("sh -c 'echo sleeps $((6 * 7)); exec sleep 600'");
        sees(&mut user, "sleeps 42");
        // The shell reads this line on the next node.
        user.say("echo count $((++n)) $(stty size)");
        sees(&mut user, "stty size");
        must(&lab, &["move", &pid, node, "--tree"]);
        lab.kill(lab.ps().iter().find(|row| row.ppid.to_string() == pid).unwrap().pid, 15);
        sees(&mut user, &format!("count {number} 31 97"));
    }
    user.say("\x1c");
    sees(&mut user, "code 0");
    for node in ["n1", "n2"] {
        lab.signal_daemon(node, 9);
        lab.start_daemon(node);
    }
    let mut user = attach(&lab, "n1");
    counts(&mut user, 5);
    user.say("exit 7");
    sees(&mut user, "code 7");
    assert!(must(&lab, &["logs", "work"]).contains("count 1 31 97"));
}

#[test]
fn a_detached_terminal_outlives_its_first_node() {
    let (lab, pid) = lab_with_shell("attach-drain");
    let mut user = attach(&lab, "n3");
    counts(&mut user, 1);
    must(&lab, &["drain", "n1"]);
    counts(&mut user, 2);
    must(&lab, &["lab", "off", "n1"]);
    counts(&mut user, 3);
    until("n1 is dead", || {
        must(&lab, &["--node", "n3", "events"]).contains("n1 is dead")
    });
    let is_on_n2 = must(&lab, &["--node", "n3", "ps"]).contains(" n2 ");
    must(
        &lab,
        &[
            "--node",
            "n3",
            "move",
            &pid,
            if is_on_n2 { "n3" } else { "n2" },
            "--tree",
        ],
    );
    counts(&mut user, 4);
    assert!(must(&lab, &["--node", "n2", "logs", "work"]).contains("count 1 31 97"));
}

#[test]
fn only_a_detached_terminal_takes_keys_and_only_those_of_its_user() {
    let (lab, pid) = lab_with_shell("attach-refused");
    let plain = start(&lab, "n2", &[], "exec sleep 600").to_string();
    let refused = lab.dunlin(&["attach", &plain]);
    assert_eq!(refused.status.code(), Some(125));
    assert!(
        String::from_utf8_lossy(&refused.stderr).contains("run -d -t"),
        "{refused:?}"
    );
    lab.move_process(Pid(pid.parse().unwrap()), "n2");
    let mut stranger = Command::new(binary_under_test());
    let refused = stranger
        .uid(1000)
        .gid(1000)
        .args(["--lab", lab.name(), "attach", &pid])
        .output()
        .unwrap();
    assert!(
        String::from_utf8_lossy(&refused.stderr).contains("is another user's"),
        "{refused:?}"
    );
}

#[test]
fn dunlin_shell_moves_with_its_jobs_and_ends_with_their_code() {
    let (lab, dunlin) = (Lab::up("shell", &Options::default()), binary_under_test());
    let script = "exec timeout 100 script -qec \"SHELL=/bin/dash $0 --lab $1 --node n1 shell --name work; echo code \\$?\" /dev/null";
    let mut user = Outside::start(&lab, &["sh", "-c", script, dunlin.to_str().unwrap(), lab.name()]);
    user.say("sleep 600 & echo in $0");
    sees(&mut user, "in /bin/dash");
    // The job forks on another node than that of its terminal.
    user.say("sh -c 'sleep 601; sleep 602; :' &");
    let job = |command: &str| {
        let mut found = None;
        crate::support::until(command, || {
            found = lab.ps().into_iter().find(|row| row.command == command);
            found.is_some()
        });
        found.unwrap()
    };
    let first = job("sleep 601");
    lab.move_tree(first.ppid, "n3");
    lab.kill(first.pid, 15);
    assert_eq!(job("sleep 602").node, "n3");
    user.say("fg");
    let in_front = || {
        lab.node("n1")
            .run(&["ps", "-o", "stat=", &first.ppid.to_string()])
            .wait()
            .stdout
            .contains('+')
    };
    crate::support::until("the job is in the foreground", in_front);
    user.say("\x03");
    lab.until("Ctrl-C has ended the whole job", |rows| rows.len() == 2);
    must(&lab, &["move", "work", "n2", "--tree"]);
    user.say("kill %1; wait %1; exit $?");
    sees(&mut user, "code 143");
}
