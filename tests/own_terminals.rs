//! Terminals that programs make themselves move with their sessions.

use crate::file_root::{Apart, OWN, does};
use crate::support::commands::{must, start};
use crate::support::outside::Outside;
use crate::support::{until, until_it_says};
use dunlin_lab::harness::binary_under_test;
use dunlin_lab::{Lab, Options};

const ROUTE: [&str; 5] = ["n2", "n3", "n1", "n3", "n2"];

/// The names in /dev/pts of each node.
fn terminals(lab: &Lab) -> [String; 3] {
    ["n1", "n2", "n3"].map(|node| lab.node(node).run(&["ls", "/dev/pts"]).wait().stdout)
}

#[test]
fn a_terminal_keeps_its_name_settings_and_unread_bytes() {
    const STATE: &str = "os.ttyname(s), os.fstat(s)[4:6], os.fstat(s).st_mode, termios.tcgetattr(s), \
                         fcntl.ioctl(m, termios.TIOCGWINSZ, bytes(8)), os.get_blocking(m), os.get_blocking(s)";
    let it = Apart::new("pty-state");
    let mut agent = it.agent("agent");
    does(
        &mut agent,
        &[
            "import select, termios, tty; os.setgid(1000); os.setuid(1000)",
            "first = os.openpty(); m, s = os.openpty(); list(map(os.close, first)); os.fchmod(s, 0o600)",
            "fcntl.ioctl(m, termios.TIOCSWINSZ, b'12345678')",
            "waiting = lambda fd: list(iter(lambda: os.read(fd, 999) if select.select([fd], [], [], 0)[0] else None, None))",
        ],
    );
    // A line, one with a quoted Ctrl-C, one that Ctrl-D ends, an end of file, and one that is being edited.
    let before = r"os.write(s, b'out\n'); os.write(m, b'one\rt\x16\x03o\rthree\x04\x04fouX')";
    let after = r"os.write(m, b'\x7fr\r'), waiting(s), b''.join(waiting(m))";
    for mode in ["pass", "tty.setraw(s)", "fcntl.ioctl(m, termios.TIOCPKT, b'1111')"] {
        does(&mut agent, &[mode, before]);
        let [state, unmoved] =
            [STATE, after].map(|line| agent.ask(line).replace("', b'", if mode == "pass" { "|" } else { "" }));
        assert!(unmoved.contains("three") && unmoved.contains("out"), "{unmoved}");
        for node in ["n2", "n1"] {
            does(&mut agent, &[before]);
            it.lab.move_verified(agent.pid, node);
            let now =
                [STATE, after].map(|line| agent.ask(line).replace("', b'", if mode == "pass" { "|" } else { "" }));
            assert_eq!(now, [state.clone(), unmoved.clone()], "{mode} on {node}");
        }
    }
}

#[test]
fn a_session_gets_the_signals_of_its_terminal_and_none_of_a_move() {
    let it = Apart::new("pty-session");
    let before = terminals(&it.lab);
    let mut holder = it.agent("holder");
    does(
        &mut holder,
        &["m, s = os.openpty(); signal.signal(signal.SIGTTOU, signal.SIG_IGN)"],
    );
    let mut leader = holder.fork("leader");
    does(
        &mut leader,
        &[
            "os.close(m); os.login_tty(s); heard = []",
            "for name in 'HUP INT CONT WINCH'.split(): signal.signal(signal.Signals['SIG' + name], lambda *_, n=name: heard.append(n))",
        ],
    );
    let mut job = leader.fork("job");
    does(
        &mut job,
        &["os.setpgid(0, 0); os.tcsetpgrp(0, os.getpid()); tty = open('/dev/tty')"],
    );
    let mut member = job.fork("member");
    it.lab.until_children_are_old(job.pid);
    for (pid, node) in [(holder.pid, "n2"), (member.pid, "n1")] {
        let reports = it.lab.move_as(dunlin_lab::harness::request(pid, node)).unwrap();
        assert_eq!(reports.len(), 4, "the whole session moves with its terminal");
    }
    for node in ROUTE {
        it.lab.move_tree(holder.pid, node);
        does(&mut holder, &[r"os.write(m, b'\x03')"]);
        for one in [&mut job, &mut member] {
            until("Ctrl-C is heard", || one.ask("'INT' in heard") == "True");
            assert_eq!(
                one.ask("heard.copy(), heard.clear(), open('/dev/tty').isatty()"),
                "(['INT'], None, True)",
                "{node}"
            );
        }
        assert_eq!(leader.ask("heard"), "[]", "{node}");
    }
    does(&mut holder, &["os.close(m)"]);
    until("it hangs up", || leader.ask("sorted(heard)") == "['CONT', 'HUP']");
    for one in [member, job, leader, holder] {
        it.lab.kill(one.pid, 9);
    }
    until("only the plugs are left", || terminals(&it.lab) == before);
}

/// A program on a node that has made so many terminals.
fn holder(lab: &Lab, node: &str, count: usize) -> String {
    let program = format!(
        "import os, time; [os.openpty() for _ in range({count})]; print(\"ready\", flush=True); time.sleep(600)"
    );
    let pid = start(lab, node, &["--cwd", "/"], &format!("exec python3 -c '{program}'"));
    until_it_says(lab, pid, "ready");
    pid.to_string()
}

#[test]
fn the_first_terminals_of_two_nodes_change_places() {
    let lab = Lab::up("pty-ranges", &Options::default());
    let before = terminals(&lab);
    let pids = ["n1", "n2"].map(|node| holder(&lab, node, 1));
    must(&lab, &["move", &pids[0], "n2"]);
    must(&lab, &["move", &pids[1], "n1"]);
    for pid in &pids {
        must(&lab, &["stop", pid]);
    }
    until("the numbers are plugged again", || terminals(&lab) == before);
}

/// The last terminal of n1 is beyond its range.
#[test]
fn a_name_that_the_destination_uses_is_refused() {
    let lab = Lab::up("pty-taken", &Options::default());
    let (many, _) = (holder(&lab, "n1", 33), holder(&lab, "n2", 1));
    let refused = lab.dunlin(&["move", &many, "n2"]);
    assert!(
        String::from_utf8_lossy(&refused.stderr).contains("the destination cannot make it"),
        "{refused:?}"
    );
    assert_eq!(refused.status.code(), Some(4));
    must(&lab, &["move", &many, "n3"]);
}

/// Each command is a new client on the first node.
#[test]
fn tmux_moves_with_a_shell_and_vim() {
    let it = Apart::new("tmux");
    let tmux = |words: &str| it.at_home(&format!("tmux {words}"));
    let shows = |text: &str| until(text, || tmux("capture-pane -p").contains(text));
    let server = tmux("new -d -P -F '#{pid}' 'bash --norc'");
    tmux("send 'sleep 600 | cat &' Enter 'vim.tiny text' Enter");
    shows("~");
    for (turn, node) in ROUTE.into_iter().enumerate() {
        tmux(&format!("send 'oto {node}'"));
        must(&it.lab, &["move", server.trim(), node, "--tree"]);
        tmux(&format!("send ', there {turn}' Escape"));
        shows(&format!(", there {turn}"));
        tmux("send C-z");
        shows("Stopped");
        tmux(&format!("send 'clear; echo $((100 + {turn}))' Enter"));
        shows(&format!("10{turn}"));
        tmux("send 'clear; fg' Enter");
        shows("~");
    }
    let attach = "TERM=xterm exec script -qec \"$0 --lab $1 --node n1 run -it --cwd / -- tmux attach\" /dev/null";
    let mut user = Outside::on(
        &it.lab,
        "n1",
        &["sh", "-c", attach, binary_under_test().to_str().unwrap(), it.lab.name()],
    );
    until("a client is attached", || tmux("list-clients").contains("/dev/pts/"));
    for node in ["n3", "n1", "n2"] {
        must(&it.lab, &["move", server.trim(), node, "--tree"]);
        user.say(&format!(":set key_{node}"));
        shows(&format!("key_{node}"));
    }
    user.say(":wq");
    let lines: String = (0..)
        .zip(ROUTE)
        .map(|(turn, node)| format!("\nto {node}, there {turn}"))
        .collect::<String>()
        + "\n";
    until("the file is written", || {
        it.at_home(&format!("cat {OWN}/text 2>&1 || true")) == lines
    });
}

/// The helper has lost its parent, and still has the terminal.
#[test]
fn a_drain_takes_a_terminal_along_with_the_orphans_of_its_session() {
    let it = Apart::new("pty-drain");
    let script = "exec script -qc '(sleep 600 &); echo ready; exec sleep 601' /dev/null";
    let pid = start(&it.lab, "n1", &["--cwd", "/"], script).to_string();
    until("it is ready", || must(&it.lab, &["logs", &pid]).contains("ready"));
    must(&it.lab, &["drain", "n1"]);
    let rows = it.lab.ps();
    assert!(
        rows.len() == 3 && rows.iter().all(|row| row.node == rows[0].node && row.node != "n1"),
        "{rows:?}"
    );
}
