//! A named pipe moves with all its users.

use crate::file_root::{Apart, OWN, does};
use crate::support::agent::Agent;
use crate::support::commands::must;
use crate::support::fuse::kill_in_moves;
use crate::support::outside::Outside;

/// `r` has had no writer, `ended` has lost its writer, and `both` has bytes and a larger capacity.
fn open_pipes(agent: &mut Agent) {
    does(
        agent,
        &[
            "import select; [os.mkfifo(name, 0o640) for name in ('r', 'ended', 'both')]",
            "r, ended = [os.open(name, os.O_RDONLY | os.O_NONBLOCK) for name in ('r', 'ended')]",
            "open('ended', 'w').close(); both = os.open('both', os.O_RDWR); w = os.open('both', os.O_WRONLY)",
            "fcntl.fcntl(w, fcntl.F_SETPIPE_SZ, 1 << 17); os.write(w, bytes(100000))",
        ],
    );
}

#[track_caller]
fn check_pipes(agent: &mut Agent) {
    let state = "select.select([r, ended], [], [], 0)[0] == [ended], open('both', 'wb', 0).write(b'x'), \
                 len(os.read(both, 1 << 20)), os.write(w, bytes(100000)), oct(os.stat('r').st_mode), \
                 os.stat('r').st_uid == os.getuid()";
    assert_eq!(agent.ask(state), "(True, 1, 100001, 100000, '0o10640', True)");
}

#[track_caller]
fn is_refused(it: &Apart, agent: &Agent, flags: &[&str], words: &str) {
    let moved = it
        .lab
        .dunlin(&[&["move", &agent.pid.to_string(), "n2"], flags].concat());
    let said = String::from_utf8_lossy(&moved.stderr);
    assert!(moved.status.code() == Some(4) && said.contains(words), "{said}");
}

#[test]
fn a_drain_makes_the_pipes_of_a_family_anew() {
    let it = Apart::new("fifo-drain");
    let mut agent = it.agent("parent");
    it.workshop.file("child.answers", "");
    does(
        &mut agent,
        &["os.chdir('/var/tmp'); os.chmod(sys.argv[1] + '/child.answers', 0o666); os.setgid(7); os.setuid(7)"],
    );
    open_pipes(&mut agent);
    let mut child = agent.fork("child");
    for node in ["n2", "n1"] {
        must(
            &it.lab,
            &[
                "move",
                &agent.pid.to_string(),
                node,
                "--tree",
                "--leave-files",
                "--verify",
            ],
        );
        check_pipes(&mut child);
    }
    must(&it.lab, &["drain", "n1"]);
    must(&it.lab, &["lab", "off", "n1"]);
    check_pipes(&mut agent);
    does(&mut child, &["open('r', 'wb', 0).write(b'by name')"]);
    assert_eq!(agent.ask("os.read(r, 99), os.read(r, 99)"), "(b'by name', b'')");
}

#[test]
fn pipes_that_were_opened_away_from_home_or_in_a_volume_keep_their_files() {
    let it = Apart::new("fifo-served");
    let mut agent = it.agent("away");
    it.lab.move_process(agent.pid, "n2");
    open_pipes(&mut agent);
    let files = agent.ask("os.stat('both').st_ino");
    for node in ["n3", "n2"] {
        it.lab.move_process(agent.pid, node);
        check_pipes(&mut agent);
    }
    it.lab.move_process(agent.pid, "n1");
    check_pipes(&mut agent);
    must(&it.lab, &["volumes", "add", &agent.pid.to_string(), OWN]);
    for node in ["n2", "n3", "n1"] {
        it.lab.move_process(agent.pid, node);
        check_pipes(&mut agent);
    }
    assert_eq!(agent.ask("os.stat('both').st_ino"), files);
}

#[test]
fn no_pipe_is_taken_from_others() {
    let it = Apart::new("fifo-others");
    let (mut agent, leaves) = (it.agent("mover"), &["--leave-files"]);
    does(&mut agent, &["os.chdir('/var/tmp')"]);
    open_pipes(&mut agent);
    let outside = |node, script: &str| {
        let mut process = Outside::on(
            &it.lab,
            node,
            &[
                "sh",
                "-c",
                &format!(
                    "cd /proc/{}/root/var/tmp || exit; {script}; echo; read x; exec 3>&-; echo",
                    it.init(node)
                ),
            ],
        );
        process.line();
        process
    };
    let mut other = it.agent("other");
    does(&mut other, &["f = open('/var/tmp/both', 'wb')"]);
    is_refused(&it, &agent, leaves, &format!("process {}, which stays", other.pid));
    does(&mut other, &["f.close()"]);
    for (node, script, words) in [
        ("n1", "exec 3>both", "does not move"),
        ("n2", "mkfifo both; exec 3<>both", "another process has it open"),
        ("n2", "rm both; echo data >both", "File exists"),
    ] {
        let mut process = outside(node, script);
        is_refused(&it, &agent, leaves, words);
        process.last_words();
    }
    check_pipes(&mut agent);
    assert_eq!(
        must(&it.lab, &["--node", "n2", "run", "cat", "/var/tmp/both"]),
        "data\n"
    );
}

#[test]
fn pipes_in_a_shared_directory_outlive_killed_daemons() {
    let it = Apart::new("fifo-kills");
    let mut agent = it.agent("holder");
    does(&mut agent, &["os.chdir(sys.argv[1])"]);
    open_pipes(&mut agent);
    for of_source in [true, false] {
        kill_in_moves(&it.lab, agent.pid, of_source, 89, |_, make_move| {
            make_move();
            check_pipes(&mut agent);
        });
    }
    crate::support::until("no hidden file is left", || {
        agent.ask("[it for it in os.listdir() if '.dunlin' in it]") == "[]"
    });
}

/// make(1) keeps the free tokens of its jobs in such a pipe.
fn queue_at_home(name: &str) -> (Apart, Agent) {
    let it = Apart::new(name);
    let mut agent = it.agent("queue");
    does(
        &mut agent,
        &["os.mkfifo('queue'); queue = os.open('queue', os.O_RDWR); os.write(queue, b'old')"],
    );
    (it, agent)
}

#[track_caller]
fn check_queue(agent: &mut Agent, when: &str) {
    let turn = "os.write(queue, b' new'), os.read(queue, 99), os.write(queue, b'old')";
    assert_eq!(agent.ask(turn), "(4, b'old new', 3)", "{when}");
}

#[test]
fn a_program_that_reads_and_writes_a_pipe_takes_its_bytes_from_home_and_back() {
    let (it, mut agent) = queue_at_home("fifo-queue");
    for node in ["n2", "n1", "n3", "n2", "n1"] {
        must(&it.lab, &["can-move", &agent.pid.to_string(), node, "--trial"]);
        check_queue(&mut agent, "after a trial");
        it.lab.move_process(agent.pid, node);
        check_queue(&mut agent, node);
    }
}

#[test]
fn the_bytes_of_a_pipe_at_home_outlive_killed_daemons() {
    let (it, mut agent) = queue_at_home("fifo-queue-kills");
    for of_source in [true, false] {
        kill_in_moves(&it.lab, agent.pid, of_source, 89, |when, make_move| {
            make_move();
            check_queue(&mut agent, when);
        });
    }
}

/// The view of such a reader passes its bytes on when it closes the pipe, but a move has copied them.
#[test]
fn a_move_gives_no_copy_of_its_bytes_to_a_reader_at_home() {
    let (it, mut agent) = queue_at_home("fifo-queue-copies");
    it.lab.move_process(agent.pid, "n2");
    let mut other = it.agent("other");
    let path = agent.ask("os.path.abspath('queue')");
    does(
        &mut other,
        &[&format!("idle = os.open({path}, os.O_RDONLY | os.O_NONBLOCK)")],
    );
    for node in ["n3", "n2", "n1"] {
        // A rendezvous looks for readers ten times a second, and tells nobody what it has found.
        std::thread::sleep(std::time::Duration::from_millis(300));
        must(&it.lab, &["can-move", &agent.pid.to_string(), node, "--trial"]);
        check_queue(&mut agent, "after a trial");
        it.lab.move_process(agent.pid, node);
        std::thread::sleep(std::time::Duration::from_millis(300));
        check_queue(&mut agent, node);
        let waiting = other.ask("int.from_bytes(fcntl.ioctl(idle, 0x541B, bytes(4)), 'little')");
        assert_eq!(
            waiting,
            if node == "n1" { "3" } else { "0" },
            "after the move to {node}"
        );
    }
}
