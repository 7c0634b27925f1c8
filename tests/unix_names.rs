//! Programs find a server at its unix socket on the node where it runs.

use crate::file_root::does;
use crate::support::agent::Agent;
use crate::support::{JOURNEY, Workshop};
use dunlin_lab::harness::{NotMoved, request_without_files};
use dunlin_lab::{Lab, Options};

const PYTHON: &str = "/usr/bin/python3";

/// Connects to the name, and prints what the server says and whom the kernel names as the server.
const CLIENT: &str = "import socket, struct, sys
c = socket.socket(socket.AF_UNIX); c.settimeout(20); c.connect(sys.argv[1].replace('@', '\\0'))
pid, uid, gid = struct.unpack('3i', c.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))
print(c.recv(9).decode(), pid, uid)";

#[test]
fn a_server_is_found_at_its_names_wherever_it_runs() {
    let (lab, workshop) = (Lab::up("unix-names", &Options::default()), Workshop::new("unix-names"));
    let (mut server, _run) = Agent::start(&lab, &workshop, "server");
    let path = workshop.path("by-path");
    let names = [path.to_str().unwrap().to_owned(), "@abstract".to_owned()];
    server.ask("import socket");
    server.ask("listening = []");
    for name in &names {
        server.ask("listening.append(socket.socket(socket.AF_UNIX))");
        server.ask(&format!("listening[-1].bind({name:?}.replace('@', '\\0'))"));
        server.ask("listening[-1].listen(7)");
    }
    server.ask(&format!("os.chmod({:?}, 0o666)", names[0]));
    for node in JOURNEY {
        lab.move_process(server.pid, node);
        for (at, name) in names.iter().enumerate() {
            server.send(&format!("listening[{at}].accept()[0].send(b'hello')"));
            let client = lab.node(node).run(&[PYTHON, "-c", CLIENT, name]);
            let ended = client.wait();
            let expected = format!("hello {} 0", server.pid);
            assert_eq!(ended.stdout.trim(), expected, "{name} on {node}: {}", ended.stderr);
            assert_eq!(server.answer(), "5");
        }
        assert_eq!(
            server.ask("oct(os.stat(listening[0].getsockname()).st_mode & 0o777)"),
            "'0o666'"
        );
    }
    let left = std::fs::read_dir(path.parent().unwrap()).unwrap();
    let hidden = left
        .flatten()
        .filter(|entry| entry.file_name().to_string_lossy().starts_with(".dunlin"));
    assert_eq!(hidden.count(), 0);
}

#[test]
fn a_client_stays_connected_with_a_server_that_moves_along() {
    let (lab, workshop) = (Lab::up("unix-calls", &Options::default()), Workshop::new("unix-calls"));
    let (mut server, _run) = Agent::start(&lab, &workshop, "server");
    let mut client = server.fork("client");
    let path = format!("{:?}", workshop.path("socket"));
    server.ask("import socket");
    server.ask("s = socket.socket(socket.AF_UNIX)");
    server.ask(&format!("s.bind({path})"));
    server.ask("s.listen(7)");
    client.ask("import socket");
    client.ask("c = socket.socket(socket.AF_UNIX)");
    client.ask(&format!("c.connect({path})"));
    server.ask("a = s.accept()[0]");
    // The connection is made again before the socket that has accepted it.
    server.ask("t = socket.socket(fileno=os.dup2(s.fileno(), 200)); s.close()");
    for node in JOURNEY {
        client.ask("c.send(b'before')");
        lab.move_tree(server.pid, node);
        assert_eq!(server.ask("a.recv(9)"), "b'before'");
        server.ask("a.send(b'after')");
        assert_eq!(client.ask("c.recv(9)"), "b'after'");
        let names = [server.ask("a.getsockname()"), client.ask("c.getpeername()")];
        assert!(
            names.iter().all(|name| name.replace('\'', "\"") == path),
            "{names:?} on {node}"
        );
    }
    // The server is still found by its name.
    client.ask("d = socket.socket(socket.AF_UNIX)");
    client.ask(&format!("d.connect({path})"));
}

/// Ten moves, of which the last leads to n2.
fn ten_nodes() -> impl Iterator<Item = &'static str> {
    ["n2", "n3", "n1"].into_iter().cycle().take(10)
}

#[test]
fn each_end_of_a_connection_names_the_other_process() {
    let (lab, workshop) = (Lab::up("unix-peers", &Options::default()), Workshop::new("unix-peers"));
    std::os::unix::fs::chown(workshop.path(""), Some(1234), Some(1234)).unwrap();
    // The files of the agents must belong to that user, too.
    let (mut root, _run) = Agent::start(&lab, &workshop, "root");
    root.ask("def become(): os.setgid(1234); os.setuid(1234)");
    root.ask("os.umask(0)");
    root.ask("peer = lambda s: memoryview(s.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12)).cast('i').tolist()");
    let mut server = root.fork("server");
    assert_eq!(server.ask("become()"), "None");
    let mut client = server.fork("client");
    server.ask("s = socket.create_server('door', family=socket.AF_UNIX)");
    client.ask("c = socket.socket(socket.AF_UNIX); c.connect('door')");
    server.ask("a = s.accept()[0]");
    for node in ten_nodes() {
        lab.move_tree(server.pid, node);
        assert_eq!(server.ask("peer(a)"), format!("[{}, 1234, 1234]", client.pid), "{node}");
        assert_eq!(client.ask("peer(c)"), format!("[{}, 1234, 1234]", server.pid), "{node}");
        assert_eq!(
            client.ask("c.getpeername(), os.get_blocking(c.fileno())"),
            "('door', True)"
        );
    }
}

const PEER: &str = "peer = lambda s: memoryview(s.getsockopt(1, socket.SO_PEERCRED, 12)).cast('i').tolist()";

#[test]
fn a_pair_names_its_maker_who_has_changed_its_user_since() {
    let (lab, workshop) = (Lab::up("unix-maker", &Options::default()), Workshop::new("unix-maker"));
    let (mut parent, _run) = Agent::start(&lab, &workshop, "parent");
    does(&mut parent, &[PEER, "os.umask(0); ours, its = socket.socketpair()"]);
    let mut child = parent.fork("child");
    does(
        &mut child,
        &["a, b = socket.socketpair(); socket.send_fds(its, [b'x'], [b.fileno()]); b.close(); os.setuid(7)"],
    );
    does(
        &mut parent,
        &["a = socket.socket(fileno=socket.recv_fds(ours, 1, 1)[1][0])"],
    );
    // At home, the child returns into its surrogate, which cannot become root again.
    for (node, maker) in [("n2", child.pid.0), ("n3", child.pid.0), ("n1", 0)] {
        let maker = format!("[{maker}, 0, 0]");
        lab.move_tree(parent.pid, node);
        assert_eq!([&parent.ask("peer(a)"), &child.ask("peer(a)")], [&maker; 2], "{node}");
    }
}

#[test]
fn no_other_process_passes_for_a_peer_that_has_not_moved_along() {
    let (lab, workshop) = (
        Lab::up("unix-absent", &Options::default()),
        Workshop::new("unix-absent"),
    );
    let (mut parent, _run) = Agent::start(&lab, &workshop, "parent");
    let setup = "door = socket.create_server('door', family=1); (kept, relayed), (a, b) = socket.socketpair(), socket.socketpair()";
    does(&mut parent, &[PEER, setup]);
    let mut child = parent.fork("child");
    does(
        &mut parent,
        &[
            "a.close(); b.close(); relayed.close(); door.close()",
            "socket.socket(1).connect('door')",
        ],
    );
    does(
        &mut child,
        &[
            "ended = door.accept()[0]",
            "c = socket.socket(1); c.connect('door'); s = door.accept()[0]; door.close(); kept.close()",
        ],
    );
    let own = child.pid;
    for (node, maker) in [("n2", 0), ("n3", 0), ("n1", parent.pid.0)] {
        lab.move_process(child.pid, node);
        assert_eq!(
            child.ask("[peer(it) for it in (relayed, a, c, ended, s)]"),
            format!("[[{maker}, 0, 0], [0, 0, 0], [0, 0, 0], [0, 0, 0], [{own}, 0, 0]]"),
            "{node}"
        );
    }
}

#[test]
fn the_file_of_a_socket_lets_the_same_users_in() {
    /// Prints the error number of connect(2), as a user.
    const CALL: &str = "import os, socket, sys
os.setgroups([]); os.setgid(int(sys.argv[2])); os.setuid(int(sys.argv[2]))
print(socket.socket(socket.AF_UNIX).connect_ex(sys.argv[1]))";
    let (lab, workshop) = (Lab::up("unix-owner", &Options::default()), Workshop::new("unix-owner"));
    let (mut server, _run) = Agent::start(&lab, &workshop, "server");
    let path = workshop.path("door");
    server.ask("s = socket.create_server('door', family=socket.AF_UNIX); os.chown('door', 1234, 1235)");
    // The owner and user 1236 may read and write, and nobody else. See acl(5).
    server.ask("entries = [(1, 6, -1), (2, 6, 1236), (4, 0, -1), (16, 6, -1), (32, 0, -1)]; import struct");
    server.ask("acl = struct.pack('I', 2) + b''.join(struct.pack('HHi', *entry) for entry in entries)");
    assert_eq!(
        server.ask("os.setxattr('door', 'system.posix_acl_access', acl)"),
        "None"
    );
    for node in ten_nodes() {
        lab.move_process(server.pid, node);
        let file = server.ask("(f := os.stat('door')).st_uid, f.st_gid, oct(f.st_mode & 0o777)");
        assert_eq!(file, "(1234, 1235, '0o660')", "{node}");
    }
    for (user, error) in [("1234", "0"), ("1236", "0"), ("1237", "13")] {
        let client = lab.node("n2").run(&[PYTHON, "-c", CALL, path.to_str().unwrap(), user]);
        assert_eq!(client.wait().stdout.trim(), error, "user {user}");
    }
}

#[test]
fn files_that_only_root_could_make_follow_a_server_that_has_changed_its_user() {
    let lab = Lab::up("unix-dropped", &Options::default());
    let workshop = Workshop::new("unix-dropped");
    let (mut server, _run) = Agent::start(&lab, &workshop, "server");
    let make_directory = |node, owner| {
        let command = ["/usr/bin/install", "-d", "-m700", "-o", owner, "/run/dropped"];
        assert_eq!(lab.node(node).run(&command).wait().stderr, "");
    };
    make_directory("n1", "0");
    make_directory("n2", "0");
    // There, another user could interfere with what root does.
    make_directory("n3", "4321");
    does(
        &mut server,
        &[
            "door = socket.create_server('/run/dropped/door', family=socket.AF_UNIX); door.settimeout(20)",
            "os.mkfifo('/run/dropped/pipe', 0o600); pipe = os.open('/run/dropped/pipe', os.O_RDWR)",
            "os.write(pipe, b'early ')",
            "os.chmod('server.answers', 0o666); os.setgid(1234); os.setuid(1234)",
        ],
    );
    match lab.move_as(request_without_files(server.pid, "n3")) {
        Err(NotMoved::Refused(obstacles)) => assert!(obstacles[0].why.contains("Permission denied"), "{obstacles:?}"),
        other => panic!("root has made files in the directory of a user: {other:?}"),
    }
    lab.move_as(request_without_files(server.pid, "n2")).unwrap();
    let call = "import os, socket
os.write(os.open('/run/dropped/pipe', os.O_WRONLY), b'late')
socket.socket(socket.AF_UNIX).connect('/run/dropped/door')
print([(file.name, file.stat().st_uid) for file in sorted(os.scandir('/run/dropped'), key=str)])";
    let called = lab.node("n2").run(&[PYTHON, "-c", call]).wait();
    assert_eq!(called.stdout.trim(), "[('door', 0), ('pipe', 0)]", "{}", called.stderr);
    assert_eq!(server.ask("os.read(pipe, 99), door.accept()[1]"), "(b'early late', '')");
}

#[test]
fn a_connection_to_the_logger_leads_to_that_of_the_new_node() {
    const PATH: &str = "'/run/systemd/journal/socket'";
    const NEW: &str = "s = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)";
    let (lab, workshop) = (
        Lab::up("unix-logger", &Options::default()),
        Workshop::new("unix-logger"),
    );
    let mut loggers = ["n1", "n2"].map(|node| Agent::start_on(&lab, node, &workshop, node));
    for (logger, _) in &mut loggers {
        // This hides the journal of the machine.
        let hide = "os.system('mkdir -p /run/systemd/journal && mount -t tmpfs none /run/systemd/journal')";
        assert_eq!(logger.ask(hide), "0");
    }
    let listen = format!("{NEW}; s.bind({PATH})");
    loggers[0].0.ask(&listen);
    let (mut program, _run) = Agent::start(&lab, &workshop, "program");
    assert_eq!(program.ask(&format!("{NEW}; s.connect({PATH})")), "done");
    let refusal = format!("{:?}", lab.can_move(program.pid, Some("n2")));
    assert!(refusal.contains("no logger of the destination"), "{refusal}");
    loggers[1].0.ask(&listen);
    for (node, at) in [("n2", 1), ("n1", 0)] {
        lab.move_process(program.pid, node);
        program.ask(&format!("s.send(b'{node}')"));
        assert_eq!(loggers[at].0.ask("s.recv(9)"), format!("b'{node}'"));
    }
}
