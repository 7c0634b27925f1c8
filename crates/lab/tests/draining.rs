//! A node that was drained can be switched off and on, and its programs live on.

use crate::support::Workshop;
use crate::support::agent::{Agent, agent_spec};
use dunlin_lab::{Lab, Options};

#[track_caller]
fn must(lab: &Lab, arguments: &[&str]) {
    let output = lab.dunlin(arguments);
    assert!(output.status.success(), "{arguments:?}: {output:?}");
}

#[test]
fn programs_keep_their_memory_and_their_output_when_a_drained_node_reboots() {
    // On such a link, memory follows for much longer than a move takes.
    let options = Options {
        rate_bits: Some(200_000_000),
        ..Options::with_shared_files()
    };
    let (lab, workshop) = (Lab::up("drain-reboot", &options), Workshop::new("drain-reboot"));
    let pid = lab.node("n2").run_detached_as(agent_spec(&workshop, "logged"));
    let mut logged = Agent::attach(&workshop, "logged", pid);
    let (mut attached, _run) = Agent::start_on(&lab, "n2", &workshop, "attached");
    attached.ask("import mmap, zlib; memory = mmap.mmap(-1, 4 << 20); memory.write(os.urandom(4 << 20))");
    let mut sharer = attached.fork("sharer");
    lab.move_process(sharer.pid, "n3");
    logged.ask("import zlib; memory = os.urandom(24 << 20); os.write(1, b'before ')");
    let sums = [&mut logged, &mut attached].map(|program| program.ask("zlib.crc32(memory)"));

    must(&lab, &["drain", "n2", "--mode", "demand"]);
    must(&lab, &["lab", "off", "n2"]);
    logged.ask("os.write(1, b'between ')");
    // n2 manages the shared memory, and gets an heir only when it is called dead.
    lab.until("n2 is dead", |_| {
        let events = lab.dunlin(&["--node", "n1", "events"]).stdout;
        String::from_utf8_lossy(&events).contains("n2 is dead")
    });
    must(&lab, &["lab", "on", "n2"]);

    assert_eq!(
        [&mut logged, &mut attached].map(|program| program.ask("zlib.crc32(memory)")),
        sums
    );
    assert_eq!(sharer.ask("zlib.crc32(memory)"), sums[1]);
    lab.until("the log goes on", |_| lab.node("n2").logs(pid).ends_with("between "));
    // More than a relay holds, so the origin must take it.
    assert_eq!(
        attached.ask("os.write(1, bytes(1 << 20)), os.write(2, b'.'), os.read(0, 1)"),
        "(1048576, 1, b'')"
    );
    must(&lab, &["drain", "n2", "--undo"]);
    lab.move_process(pid, "n2");
    assert_eq!(logged.ask("os.write(1, b'after')"), "5");
    let log = lab.node("n2").logs(pid);
    assert!(log.starts_with("before ") && log.ends_with("between after"), "{log}");
}
