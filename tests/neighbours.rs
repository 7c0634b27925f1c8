//! A move finds what other processes share with the moving ones, although it remembers the descriptors of those that sleep.

use crate::support::Workshop;
use crate::support::agent::Agent;
use dunlin_lab::{Lab, Options};

#[test]
fn a_sleeper_is_read_again_when_its_descriptors_may_have_changed() {
    let (lab, workshop) = (
        Lab::up("sleeper", &Options::with_shared_files()),
        Workshop::new("sleeper"),
    );
    let [mut mover, mut sleeper] = ["mover", "sleeper"].map(|name| Agent::start_detached(&lab, &workshop, name));
    let number = mover.ask("os.memfd_create('data')");
    let (open, pid) = (format!("os.open('/proc/{}/fd/{number}', 0)", mover.pid), sleeper.pid);
    let is_in = |pid, state| {
        lab.until("its state", |rows| {
            rows.iter().any(|row| (row.pid, row.state) == (pid, state))
        })
    };
    let stop = || {
        lab.kill(pid, 19);
        is_in(pid, 'T');
    };
    // The third look uses what the second has read.
    let refusals = || [(); 3].map(|()| lab.can_move(mover.pid, None).len());
    for (command, expected) in [("import ctypes", 0), (&*format!("fd = {open}"), 1), ("os.close(fd)", 0)] {
        sleeper.ask(command);
        stop();
        assert_eq!(refusals(), [expected; 3], "{command}");
        lab.kill(pid, 18);
    }

    // A child with the same table (CLONE_FILES) opens the file and ends, while the sleeper does not run.
    let child = sleeper.ask(&format!(
        "ctypes.PyDLL(None).syscall(56, 0x411, 0, 0, 0, 0) or (os.kill(os.getpid(), 19), {open}, os._exit(0))"
    ));
    let child = dunlin_proto::ids::Pid(child.parse().unwrap());
    is_in(child, 'T');
    stop();
    assert_eq!(refusals(), [0; 3]);
    lab.kill(child, 18);
    is_in(child, 'Z');
    assert_eq!(refusals(), [1; 3]);
}
