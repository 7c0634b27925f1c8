//! A shutdown moves a program whole, with all that it needs, or stops it in order.

use super::run_of_three;
use crate::support::agent::{Agent, STICK};
use crate::support::commands::{events, must, rows, shut_down, start};
use crate::support::{Workshop, until_it_says};
use dunlin_lab::{Lab, Options};
use dunlin_proto::ids::Pid;

/// The processes that n2 knows of.
fn survivors(lab: &Lab) -> Vec<Pid> {
    let listed = rows(lab, &["--node", "n2", "ps"]);
    let pids = listed.iter().map(|row| row["pid"].as_i64().unwrap());
    pids.map(|pid| Pid(pid as i32)).collect()
}

fn shell(lab: &Lab, node: &str, script: &str) -> String {
    must(lab, &["--node", node, "run", "--cwd", "/", "--", "sh", "-ec", script])
}

#[test]
fn a_run_that_cannot_leave_ends_on_all_nodes() {
    let lab = Lab::up("ends-whole", &Options::default());
    let workshop = Workshop::new("ends-whole");
    run_of_three(&lab, &workshop).ask(STICK);
    let daemon = lab.ps().into_iter().find(|row| row.command == "sleep 601").unwrap();
    lab.move_process(daemon.pid, "n3");
    shut_down(&lab, "n1");
    assert_eq!(survivors(&lab), []);
}

#[test]
fn a_program_whose_files_cannot_follow_stays_and_has_its_stop_timeout() {
    let lab = Lab::up("stays-files", &Options::default());
    for node in ["n2", "n3"] {
        shell(&lab, node, "mkdir -p /srv/app; echo theirs >/srv/app/state");
    }
    // The shutdown of these tests gives other programs 10 s.
    let script = "mkdir -p /srv/app; echo ours >/srv/app/state
                  trap 'sleep 12; echo saved >>/srv/app/state; exit' TERM; echo ready; sleep 1000 & wait";
    let flags = ["--cwd", "/", "--volume", "/srv/other", "--stop-timeout", "120"];
    until_it_says(&lab, start(&lab, "n1", &flags, script), "ready");
    shut_down(&lab, "n1");
    assert_eq!(survivors(&lab), []);

    must(&lab, &["lab", "on", "n1"]);
    assert_eq!(shell(&lab, "n1", "cat /srv/app/state"), "ours\nsaved\n");
    let terminated = events(&lab, "terminated");
    assert!(
        terminated.iter().any(|text| text.contains("/srv/app")),
        "{terminated:?}"
    );
}

#[test]
fn the_programs_of_a_volume_leave_with_it_or_stay_together() {
    let lab = Lab::up("with-volume", &Options::default());
    let user = |flags: &[&str], script: &str| {
        let script = format!("{script}; echo ready; exec sleep 1000");
        let pid = start(&lab, "n1", &[flags, &["--cwd", "/"]].concat(), &script);
        until_it_says(&lab, pid, "ready");
        pid
    };
    // So large a volume is not left to follow its programs.
    let writer = user(&["--volume", "/srv/large"], "yes | head -c 80M >/srv/large/data");
    let reader = user(&["--volume", "/srv/large"], "true");
    user(&["--volume", "/srv/held"], "true");
    user(&["--volume", "/srv/held", "--stay"], "true");
    shut_down(&lab, "n1");
    assert_eq!(survivors(&lab), [writer, reader]);
    assert_eq!(
        shell(&lab, "n2", "grep -c y /srv/large/data"),
        format!("{}\n", 40 << 20)
    );
}

#[test]
fn a_program_does_not_leave_before_its_semaphores_or_queues() {
    let lab = Lab::up("stays-ipc", &Options::with_shared_files());
    let workshop = Workshop::new("stays-ipc");
    for (name, call) in [
        ("semaphores", "semget(1, 1, 0o1600)"),
        ("queue", "mq_open(b'/jobs', 0o102, 0o600, None)"),
    ] {
        let mut agent = Agent::start_detached(&lab, &workshop, name);
        assert_eq!(
            agent.ask(&format!("__import__('ctypes').CDLL(None).{call} > 0")),
            "True"
        );
    }
    let other = start(&lab, "n1", &[], "exec sleep 1000");
    shut_down(&lab, "n1");
    assert_eq!(survivors(&lab), [other]);
    assert!(shell(&lab, "n2", "ipcs -s").contains("0x00000001"));
}
