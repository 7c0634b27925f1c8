//! A user whose FUSE server falls silent holds up only the programs that use it.

use crate::file_root::Apart;
use crate::support::agent::Agent;
use crate::support::commands::must;
use crate::support::{Workshop, spec_in, until, until_it_says};
use dunlin_lab::Lab;
use dunlin_proto::control::ExitStatus;
use dunlin_proto::ids::Pid;
use std::path::Path;

const STALLING: &str = include_str!("programs/stalling.py");
const MOCK: &str = "/var/tmp/mock";
const STALLER: u32 = 1234;
const OTHER: u32 = 1235;

/// A lab whose first nest has the mock file system.
struct Mock {
    lab: Lab,
    server: Agent,
    _workshop: Workshop,
}

impl Mock {
    fn up(name: &str) -> Mock {
        let Apart { lab, workshop } = Apart::new(name);
        let mut server = Agent::start_detached(&lab, &workshop, "server");
        assert_eq!(server.ask(&format!("exec({STALLING:?}) or mount({MOCK:?})")), "None");
        Mock {
            lab,
            server,
            _workshop: workshop,
        }
    }

    fn run(&self, user: u32, argv: &[&str]) -> Pid {
        let user = format!("--reuid={user}");
        let argv = [&["setpriv", user.as_str()][..], argv].concat();
        self.lab.node("n1").run_detached_as(spec_in(Path::new("/"), &argv))
    }

    fn python(&self, user: u32, code: &str) -> Pid {
        let code = format!("{STALLING}\nimport signal, time\n{code}");
        self.run(user, &["/usr/bin/python3", "-c", &code])
    }

    fn node_of(&self, pid: Pid) -> String {
        self.lab.process(pid).expect("it runs").node
    }
}

#[test]
fn others_move_and_a_drain_ends_while_a_file_server_is_silent() {
    let mut it = Mock::up("stall-drain");
    let sleeper = |user, first: &str| {
        let pid = it.run(user, &["sh", "-c", &format!("{first}; exec sleep 1000")]);
        until("it sleeps", || {
            it.lab.process(pid).is_some_and(|row| row.command == "sleep 1000")
        });
        pid
    };
    let reader = sleeper(STALLER, &format!("exec <{MOCK}/a"));
    let writer = sleeper(STALLER, &format!("cd {MOCK}; echo"));
    let other = sleeper(OTHER, "true");
    let sharer = it.python(
        OTHER,
        "m = mmap.mmap(-1, 1); os.fork() or print('forked', flush=True); time.sleep(1000)",
    );
    until_it_says(&it.lab, sharer, "forked");
    let mapper = it.python(
        STALLER,
        &format!("missing_page('{MOCK}/b'); os.fork() or os._exit(0); time.sleep(1000)"),
    );
    it.lab.until("it has mapped the file", |rows| {
        rows.iter().any(|row| row.ppid == mapper)
    });
    it.server.ask("silent.set()");

    let lab = &it.lab;
    std::thread::scope(|scope| {
        for pid in [reader, mapper] {
            scope.spawn(move || {
                let moved = lab.dunlin(&["move", &pid.to_string(), "n2"]);
                assert!(
                    String::from_utf8_lossy(&moved.stderr).contains("is stalled"),
                    "{moved:?}"
                );
            });
        }
        must(lab, &["move", &sharer.to_string(), "n2", "--leave-files"]);
        assert!(!lab.dunlin(&["drain", "n1"]).status.success());
    });
    let drained = lab.dunlin(&["drain", "n1"]);
    let said = format!("{drained:?}");
    assert!(said.contains(&format!("process {reader} is stalled")), "{said}");
    assert!(said.contains(&format!("process {writer} is stalled")), "{said}");
    assert_eq!([reader, writer, mapper].map(|pid| it.node_of(pid)), ["n1"; 3]);
    assert_ne!(it.node_of(other), "n1");

    // The start of a tool or a service copies these descriptors, and would wait for the server.
    let daemon = lab.daemon("n1").expect("it runs").pid;
    for number in 3..64 {
        let file = std::fs::read_link(format!("/proc/{daemon}/fd/{number}")).unwrap();
        assert_eq!(file, Path::new("/dev/null"), "fd {number}");
    }

    lab.daemon("n1").expect("it runs").kill();
    lab.start_daemon("n1");
    assert_eq!(it.node_of(reader), "n1");
}

#[test]
fn daemons_end_and_start_while_a_user_holds_the_lock_of_a_pipe() {
    let mut it = Mock::up("stall-pipe");
    let other = it.python(
        OTHER,
        "signal.signal(10, lambda *_: os.write(1, b'heard\\n')); \
         os.write(1, b'ready\\n'); time.sleep(1000)",
    );
    until_it_says(&it.lab, other, "ready");
    let parent = it.python(
        STALLER,
        &format!("os.fork() or hold_pipe('{MOCK}/a', 1); time.sleep(1000)"),
    );
    until("the write waits", || it.server.ask("READ in unanswered") == "True");
    // The daemon now reads the rest of the run's output.
    it.lab.kill(parent, 9);
    assert_eq!(it.lab.wait(it.run(OTHER, &["true"])), ExitStatus::Code(0));

    let first = it.lab.daemon("n1").expect("it runs");
    it.lab.signal_daemon("n1", 15);
    until("its first thread has ended", || !first.is_alive());
    it.lab.start_daemon("n1");
    it.lab.move_process(other, "n2");
    let second = it.lab.daemon("n1").expect("it runs");
    second.kill();
    it.lab.start_daemon("n1");
    it.lab.kill(other, 10);
    until_it_says(&it.lab, other, "heard");

    let log = std::fs::read_to_string(it.lab.layout().daemon_log("n1")).unwrap();
    assert!(log.contains("a thread of it still waits"), "{log}");
    it.lab.kill(it.server.pid, 9);
    first.until_ended();
    second.until_ended();
}
