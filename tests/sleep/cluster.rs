//! The other nodes wait for the programs that sleep on a node which is off.

use super::{Sleeper, checkpoints, fails, state_of};
use crate::file_root::{Apart, does};
use crate::support::agent::{Agent, agent_spec};
use crate::support::commands::{events, must, rows, shut_down, start};
use crate::support::outside::{Outside, PYTHON, addresses};
use crate::support::until;
use dunlin_lab::{Lab, Options};

const NODES: [&str; 3] = ["n1", "n2", "n3"];

/// Counts the lines of all its clients, in memory and in a file that it keeps open.
const COUNTER: &str = r#"
import os, socket, threading
ledger, count = open('/srv/count/ledger', 'w+b', buffering=0), 0
def serve(line):
    global count
    for _ in line:
        assert count == os.path.getsize('/srv/count/ledger')
        count += ledger.write(b'x')
        print(count, file=line, flush=True)
door = socket.create_server(('', 4711))
print('listens', flush=True)
while True:
    threading.Thread(target=serve, args=[door.accept()[0].makefile('rw')]).start()
"#;

/// Sends an empty line for each that it reads, and prints the answer. Meanwhile it knocks, and ends if it is ever refused.
const CLIENT: &str = r#"
import os, socket, sys, threading, time
def knock():
    while not time.sleep(0.02):
        with socket.socket() as other:
            other.settimeout(0.02)
            if other.connect_ex((sys.argv[1], 4711)) == 111:
                os._exit(print('refused', flush=True) or 1)
line = socket.create_connection((sys.argv[1], 4711)).makefile('rw')
threading.Thread(target=knock, daemon=True).start()
for _ in sys.stdin:
    print(file=line, flush=True)
    print(line.readline().strip(), flush=True)
"#;

/// Starts [`COUNTER`] as the service `count` on n1, with a mirror.
fn start_counter(it: &Apart, flags: &[&str]) {
    it.workshop.file("counter.py", COUNTER);
    let service = ["--name", "count", "--restart", "always", "--cwd", "/"];
    let mirror = ["--volume", "/srv/count", "--copies", "2", "--volume-size", "64M"];
    let script = format!("exec {PYTHON} {}", it.workshop.path("counter.py").display());
    start(&it.lab, "n1", &[&service[..], &mirror, flags].concat(), &script);
    until("it listens", || must(&it.lab, &["logs", "count"]).contains("listens"));
}

fn with_gateways(name: &str) -> Apart {
    let options = Options {
        gateway: NODES.join(","),
        ..Options::default()
    };
    Apart::with(name, options)
}

fn until_dead(lab: &Lab, node: &str) {
    until("the node counts as dead", || {
        let status = lab.dunlin(&["--node", "n3", "status"]).stdout;
        String::from_utf8_lossy(&status).contains(&format!("waits for {node}, on whose disk it sleeps"))
    });
}

#[test]
fn a_whole_cluster_is_switched_off_under_its_programs_and_their_clients() {
    let it = with_gateways("sleep-cluster");
    let (lab, mut traveller) = (&it.lab, Sleeper::start(&it));
    start_counter(&it, &[]);
    let pid = lab.node("n2").run_detached_as(agent_spec(&it.workshop, "caller"));
    let mut caller = Agent::attach(&it.workshop, "caller", pid);
    let inside = lab.layout().inside().0;
    does(
        &mut caller,
        &[&format!("line = socket.create_connection(('{inside}', 4711))")],
    );
    let mut client = Outside::start(lab, &[PYTHON, "-c", CLIENT, &addresses(lab)[0]]);
    client.say("");
    assert_eq!(client.line(), "1");
    lab.move_process(traveller.agent.pid, "n3");
    must(lab, &["move", "--tree", "count", "n2"]);

    must(lab, &["--node", "n3", "hibernate", "--cluster"]);
    assert!(rows(lab, &["ps"]).iter().all(|row| row["state"] == "H"));
    for node in NODES {
        shut_down(lab, node);
    }
    for node in ["n3", "n2"] {
        must(lab, &["lab", "on", node]);
    }
    until_dead(lab, "n1");
    assert_eq!(caller.ask("line.send(b'\\n')"), "1");
    must(lab, &["lab", "on", "n1"]);

    assert_eq!(caller.ask("line.recv(9)"), "b'2\\n'");
    client.say("");
    assert_eq!(client.line(), "3");
    traveller.is_whole("after all nodes were off");
    until("all is well", || lab.dunlin(&["status"]).status.success());

    // The mirror protects the service again.
    must(lab, &["lab", "off", "n1"]);
    until("it starts on the other copy", || {
        let mut all = lab.node("n3").ps().into_iter();
        all.any(|row| row.name.as_deref() == Some("count"))
    });
}

#[test]
fn a_reboot_puts_to_sleep_what_no_other_node_takes() {
    let it = with_gateways("sleep-pinned");
    let (lab, mut traveller) = (&it.lab, Sleeper::start(&it));
    start_counter(&it, &["--stay"]);
    let mut client = Outside::start(lab, &[PYTHON, "-c", CLIENT, &addresses(lab)[0]]);
    client.say("");
    assert_eq!(client.line(), "1");

    let told = must(lab, &["--node", "n2", "reboot", "n1"]);
    assert!(
        told.contains("will sleep on n1") && told.contains("n1 has rebooted"),
        "{told}"
    );
    client.say("");
    assert_eq!(client.line(), "2");
    assert!(events(lab, "asleep").iter().all(|event| event.contains("count")));
    traveller.is_whole("after it was drained");
    must(lab, &["hibernate", "--cluster"]);
    must(lab, &["wake", "--cluster"]);
    traveller.is_whole("after a drain, a return and a sleep");
}

#[test]
fn what_sleeps_on_a_node_that_is_off_is_given_up_only_by_a_command() {
    let lab = &Lab::up("sleep-off", &Options::with_shared_files());
    let service = start(lab, "n1", &["--name", "web", "--restart", "always"], "exec sleep 999");
    let listen = "import socket, time; door = socket.create_server(('', 4711)); print(1, flush=True); time.sleep(999)";
    let job = start(lab, "n1", &["--name", "job"], &format!("exec {PYTHON} -c \"{listen}\""));
    crate::support::until_it_says(lab, job, "1");
    must(lab, &["hibernate", "--all"]);
    must(lab, &["lab", "off", "n1"]);
    until_dead(lab, "n1");
    let refuses = |words: &[&str], code, why| fails(lab, &[&["--node", "n2"], words].concat(), code, why);
    refuses(&["restart", "web"], 1, "on whose disk it sleeps");
    refuses(&["run", "-d", "--name", "job", "true"], 125, "is called job already");
    refuses(&["run", PYTHON, "-c", listen], 1, "Address already in use");
    refuses(&["cluster", "remove", "n1"], 1, "would never wake");

    must(lab, &["--node", "n2", "stop", "web"]);
    start(lab, "n2", &["--name", "web", "--restart", "always"], "exec sleep 999");
    must(lab, &["lab", "on", "n1"]);
    until("no checkpoint is left", || checkpoints(lab).is_empty());
    assert_eq!(state_of(lab, service), None);
    until("the job runs", || state_of(lab, job) == Some('S'));
    assert!(events(lab, "awake").iter().all(|event| event.contains("job")));
}

#[test]
fn a_child_that_was_born_on_another_node_keeps_its_pid_through_a_sleep() {
    let it = Apart::new("sleep-born");
    let (lab, mut sleeper) = (&it.lab, Sleeper::start(&it));
    lab.move_tree(sleeper.agent.pid, "n2");
    let mut child = sleeper.agent.fork("child");
    must(lab, &["hibernate", &sleeper.word]);
    must(lab, &["wake", &sleeper.word]);
    assert_eq!(child.ask("os.getpid()"), child.pid.to_string());

    must(lab, &["hibernate", "--cluster"]);
    for node in NODES {
        shut_down(lab, node);
    }
    for node in ["n3", "n2"] {
        must(lab, &["lab", "on", node]);
    }
    let rivals = Vec::from_iter((0..8).map(|_| start(lab, "n2", &[], "exec sleep 999")));
    assert!(
        child.pid < rivals[7] && !rivals.contains(&child.pid),
        "{rivals:?} {}",
        child.pid
    );
    must(lab, &["lab", "on", "n1"]);
    sleeper.is_whole("after all nodes were off");
    until("n2 finds the child", || {
        lab.dunlin(&["--node", "n2", "kill", "-s", "CONT", &child.pid.to_string()])
            .status
            .success()
    });
    lab.move_tree(sleeper.agent.pid, "n2");
    child.send("os._exit(7)");
    assert_eq!(sleeper.agent.ask(&format!("os.waitpid({}, 0)[1] >> 8", child.pid)), "7");
}
