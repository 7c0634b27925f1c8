//! Programs in namespaces of their own. Their PIDs, ports and capabilities have no meaning in the cluster.

use crate::support::Workshop;
use crate::support::agent::Agent;
use dunlin_lab::{Lab, Options};
use dunlin_proto::ids::Pid;
use rustix::process::Signal;
use std::ops::RangeInclusive;

const IN_USE: &str = "OSError: [Errno 98] Address already in use";
const FORBIDDEN: &str = "PermissionError: [Errno 1] Operation not permitted";
/// Makes an ordinary user root in a user namespace.
const USURPER: [&str; 7] = [
    "setpriv",
    "--reuid=1000",
    "--regid=1000",
    "--clear-groups",
    "unshare",
    "--user",
    "--map-root-user",
];
/// Forks until a child has the PID of the victim, kills that child and prints how it ended.
const INFANTICIDE: &str = "\
import os, signal, sys, time
victim, child = int(sys.argv[1]), 0
while child != victim:
    assert child < victim, child
    child = os.fork()
    if not child: time.sleep(60); os._exit(0)
os.kill(victim, signal.SIGTERM)
print('ended by', os.waitpid(victim, 0)[1], flush=True)
os.kill(0, signal.SIGKILL)
";

fn alive(lab: &Lab, pid: Pid) -> bool {
    lab.process(pid).is_some_and(|row| row.state != 'Z')
}

#[test]
fn root_of_a_user_namespace_signals_nobody_elsewhere() {
    let lab = Lab::up("usurper", &Options::default());
    let victim = lab.node("n2").run_detached(&["sleep", "1000"]);
    let number = victim.to_string();
    let calls = [
        "os.kill(victim, 15)",
        // These are tgkill(2) and rt_sigqueueinfo(2).
        "check(libc.syscall(234, victim, victim, 15))",
        "check(libc.syscall(129, victim, 15, info))",
    ];
    for call in calls {
        let code = format!(
            "import ctypes, os, struct, sys\n\
             libc, victim = ctypes.CDLL(None, use_errno=True), {number}\n\
             info = struct.pack('iii', 15, 0, -1) + bytes(116)\n\
             def check(r):\n    if r: raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))\n\
             {call}"
        );
        let argv = [&USURPER[..], &["/usr/bin/python3", "-c", &code]].concat();
        let ended = lab.node("n1").run(&argv).wait();
        assert_eq!(ended.stderr.lines().last(), Some(FORBIDDEN), "{call}: {}", ended.stderr);
    }
    assert!(alive(&lab, victim));
}

#[test]
fn pids_of_a_sandbox_are_its_own() {
    let lab = Lab::up("infanticide", &Options::default());
    let victim = lab.node("n2").run_detached(&["sleep", "1000"]);
    let number = victim.to_string();
    for sandbox in [&["unshare"][..], &USURPER] {
        let script = ["--pid", "--fork", "/usr/bin/python3", "-c", INFANTICIDE, &number];
        let ended = lab.node("n1").run(&[sandbox, &script[..]].concat()).wait();
        assert_eq!(ended.stdout, "ended by 15\n", "{}", ended.stderr);
        assert!(alive(&lab, victim), "a sandbox's child was ended, and with it {victim}");
    }
}

#[test]
fn ports_of_another_network_are_not_the_clusters() {
    const PORTS: RangeInclusive<u16> = 7000..=7001;
    let lab = Lab::up("own-network", &Options::default());
    let workshop = Workshop::new("own-network");
    let (mut inside, _run) = Agent::start_on(&lab, "n1", &workshop, "inside");
    let (mut sandbox, _other) = Agent::start_on(&lab, "n2", &workshop, "sandbox");
    let bind = |program: &mut Agent, socket: &str, port: u16| {
        program.ask(&format!("{socket}.bind(('', {port})) or {socket}.listen()"))
    };
    sandbox.ask("nests = socket.socket()");
    assert_eq!(sandbox.ask("ctypes.CDLL(None).unshare(0x40000000)"), "0");
    for name in ["own", "later"] {
        sandbox.ask(&format!("{name} = socket.socket()"));
        inside.ask(&format!("{name} = socket.socket()"));
    }
    assert_eq!(bind(&mut inside, "own", *PORTS.start()), "None");
    assert_eq!(
        bind(&mut sandbox, "own", *PORTS.start()),
        "None",
        "the port of another network"
    );
    // The port belongs to the network namespace in which the socket was created.
    assert_eq!(bind(&mut sandbox, "nests", *PORTS.start()), IN_USE);
    assert_eq!(bind(&mut sandbox, "later", *PORTS.end()), "None");
    assert_eq!(
        bind(&mut inside, "later", *PORTS.end()),
        "None",
        "taken by another network"
    );
    lab.kill(sandbox.pid, Signal::KILL.as_raw());
}

/// A user may read the system calls that a moved process makes for us. He must not learn how to bypass the nest's
/// filter, so his own children still get PIDs of the node.
#[test]
fn what_a_user_reads_during_a_move_does_not_bypass_the_filter() {
    const MODULUS: i32 = 64;
    let lab = Lab::up("peeping", &Options::default());
    let workshop = Workshop::new("peeping");
    let threads =
        "import threading, time; [threading.Thread(target=time.sleep, args=(1000,)).start() for _ in range(12)]";
    let victim = lab.node("n1").run_detached(&["/usr/bin/python3", "-c", threads]);
    let stop = workshop.path("stop");
    let script = crate::support::program("peeping.py");
    let argv = [
        "/usr/bin/python3",
        script.to_str().unwrap(),
        &victim.to_string(),
        stop.to_str().unwrap(),
    ];
    let peeping = ["n1", "n2"].map(|node| lab.node(node).run(&argv));
    peeping.iter().for_each(|run| run.until_says("looking"));
    for node in ["n2", "n1"].into_iter().cycle().take(10) {
        lab.move_process(victim, node);
    }
    workshop.file("stop", "");
    for (slot, run) in (1..).zip(peeping) {
        let ended = run.wait();
        let (_, pids) = ended.stdout.split_once("made ").unwrap_or_else(|| panic!("{ended:?}"));
        let pids: Vec<i32> = pids.split_whitespace().map(|pid| pid.parse().unwrap()).collect();
        assert!(
            pids.iter().all(|pid| pid % MODULUS == slot),
            "not steered: {}",
            ended.stdout
        );
    }
}

/// A surrogate reports what happens to it. Its user must not be able to trace it and forge such reports.
#[test]
fn a_surrogate_is_traced_by_nobody() {
    const USER: [&str; 4] = ["setpriv", "--reuid=1000", "--regid=1000", "--clear-groups"];
    const TRACE: &str = "\
import ctypes, os, sys
libc = ctypes.CDLL(None, use_errno=True)
print(libc.ptrace(0x4206, int(sys.argv[1]), None, None), os.strerror(ctypes.get_errno()))
";
    let lab = Lab::up("untraceable", &Options::default());
    let pid = lab.node("n1").run_detached(&[&USER[..], &["sleep", "1000"]].concat());
    let number = pid.to_string();
    let seize = || {
        let argv = [&USER[..], &["/usr/bin/python3", "-c", TRACE, &number]].concat();
        lab.node("n1").run(&argv).wait().stdout
    };
    lab.until("the program itself", |rows| {
        rows.iter().any(|row| row.pid == pid && row.command == "sleep 1000")
    });
    lab.move_process(pid, "n2");
    assert_eq!(seize(), "-1 Operation not permitted\n");
    lab.move_process(pid, "n1");
    assert_eq!(seize(), "0 Success\n", "the program itself is its user's again");
}
