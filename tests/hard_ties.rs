//! `dunlin move` takes along the processes that no relay can part from the one that is asked for, and says so.

use crate::file_root::does;
use crate::support::Workshop;
use crate::support::agent::Agent;
use crate::support::commands::{must, start};
use dunlin_lab::harness::request;
use dunlin_lab::{Lab, Options};
use serde_json::{Value, json};

#[test]
fn a_child_takes_the_parent_along_with_which_it_shares_an_object() {
    let (lab, workshop) = (Lab::up("hard-ties", &Options::default()), Workshop::new("hard-ties"));
    let cases = [
        (
            "an epoll set",
            "it = select.epoll()",
            "it.register(os.eventfd(1), 1)",
            "len(it.poll(9))",
        ),
        (
            "an eventfd",
            "it = os.eventfd(0)",
            "os.eventfd_write(it, 1)",
            "os.eventfd_read(it)",
        ),
        (
            "a terminal",
            "master, it = os.openpty()",
            "os.write(it, b'1')",
            "int(os.read(master, 1))",
        ),
        (
            "a named pipe",
            "os.mkfifo('p'); it = os.open('p', os.O_RDWR)",
            "os.write(it, b'1')",
            "int(os.read(it, 1))",
        ),
        (
            "a timerfd",
            "it = libc.timerfd_create(1, 0)",
            "libc.timerfd_settime(it, 0, bytes(24) + bytes([1]) + bytes(7), None)",
            "os.read(it, 8)[0]",
        ),
        (
            "an inotify instance",
            "it = libc.inotify_init()",
            "libc.inotify_add_watch(it, b'.', 0x100); os.mkdir('d')",
            "os.read(it, 99)[0]",
        ),
    ];
    for (number, (what, make, send, receive)) in cases.into_iter().enumerate() {
        let mut top = Agent::start_detached(&lab, &workshop, &format!("top{number}"));
        let mut parent = top.fork(&format!("parent{number}"));
        does(&mut parent, &["import select; libc = ctypes.CDLL(None)", make]);
        let mut child = parent.fork(&format!("child{number}"));
        let (asked, other) = (child.pid.to_string(), parent.pid);
        let verdict = must(&lab, &["can-move", &asked, "n2"]);
        assert!(
            verdict.contains(&format!("{what}, so these processes move along: {other}")),
            "{verdict}"
        );

        let moved = lab.dunlin(&["move", &asked, "n2", "--json"]);
        let said = String::from_utf8_lossy(&moved.stderr);
        assert!(
            said.contains(&format!("{what}, so process {other} moved along")),
            "{said}"
        );
        let report: Value = serde_json::from_slice(&moved.stdout).unwrap();
        assert_eq!(
            (&report["pid"], &report["along"]),
            (&json!(child.pid.0), &json!([other.0]))
        );
        assert_eq!([top.pid, other].map(|it| lab.process(it).unwrap().node), ["n1", "n2"]);
        does(&mut child, &[send]);
        assert_eq!(parent.ask(receive), "1", "{what}");
    }
}

#[test]
fn a_shell_that_always_has_a_new_child_on_a_pipe_moves() {
    let lab = Lab::up("shell-loop", &Options::default());
    let shell = start(&lab, "n1", &[], "while x=$(sleep 0.2); do :; done");
    must(&lab, &["move", &shell.to_string(), "n2"]);
    lab.until("it goes on there", |rows| {
        rows.iter().any(|it| it.ppid == shell && it.home == "n2")
    });
}

#[test]
fn a_move_by_name_tells_what_it_leaves_of_the_run() {
    let lab = Lab::up("left-behind", &Options::default());
    let shell = start(&lab, "n1", &["--name", "job"], "sleep 600 & wait");
    lab.until("it sleeps", |rows| rows.iter().any(|it| it.command == "sleep 600"));
    let child = lab.ps().into_iter().find(|it| it.ppid == shell).unwrap().pid;
    let said = |to| String::from_utf8(lab.dunlin(&["move", "job", to]).stderr).unwrap();
    assert_eq!(
        said("n2"),
        format!("note: process {child} of job stayed on n1; --tree moves a whole run\n")
    );
    assert_eq!(said("n1"), "");
}

#[test]
fn a_file_or_socket_on_its_way_to_a_process_that_stays_is_not_split() {
    let (lab, workshop) = (
        Lab::up("late-receiver", &Options::default()),
        Workshop::new("late-receiver"),
    );
    let mut receiver = Agent::start_detached(&lab, &workshop, "receiver");
    does(&mut receiver, &["a, b = socket.socketpair()"]);
    for (name, opens) in [
        ("file", "open('shared', 'w+')"),
        ("socket", "socket.socket(type=socket.SOCK_DGRAM)"),
    ] {
        let mut sender = receiver.fork(name);
        does(
            &mut sender,
            &[&format!(
                "it = {opens}; socket.send_fds(a, [b'x'], [it.fileno()]); a.close(); b.close()"
            )],
        );
        let outcome = lab.move_as(request(sender.pid, "n2"));
        assert!(
            format!("{outcome:?}").contains("in flight to process"),
            "{name}: {outcome:?}"
        );
        does(&mut receiver, &["os.close(socket.recv_fds(b, 1, 1)[1][0])"]);
        lab.move_process(sender.pid, "n2");
    }
}
