//! process_vm_readv(2) of a process that moves.

use crate::file_root::{Apart, does};
use crate::support::agent::Agent;
use crate::support::{Workshop, until};
use dunlin_lab::harness::request;
use dunlin_lab::{Lab, Options};
use dunlin_proto::control::{MoveMode, MoveRequest};

/// The child counts in its private memory, and then in shared memory.
#[test]
fn a_copy_of_memory_is_never_stale() {
    let it = Apart::new("copies");
    let mut parent = it.agent("parent");
    does(
        &mut parent,
        &["from ctypes import *; own = c_long(); told = c_long.from_buffer(mmap.mmap(-1, 8))"],
    );
    let mut child = parent.fork("child");
    does(
        &mut child,
        &["later = threading.Thread(target=threading.Event().wait); later.start()"],
    );
    let thread = child.ask("later.native_id");
    child.send("while True: own.value += 1; told.value = own.value; time.sleep(0.001)");
    does(
        &mut parent,
        &[
            "span = (c_long * 2)(addressof(own), 8); seen = []; copy = CDLL(None).process_vm_readv",
            &format!(
                "def look(): least = told.value; return own.value >= least if copy([{}, {thread}][len(seen) % 2], span, 1, span, 1, 0) == 8 else None",
                child.pid
            ),
            "threading.Thread(target=lambda: any(seen.append(look()) or time.sleep(0.001) for _ in iter(int, 1))).start()",
        ],
    );
    for (node, sees) in [("n2", "None"), ("n1", "True")].repeat(2) {
        it.lab
            .move_as(MoveRequest {
                mode: MoveMode::Precopy,
                ..request(child.pid, node)
            })
            .unwrap();
        until(sees, || parent.ask("seen[-1]") == sees);
        assert_eq!(parent.ask("False in seen"), "False", "{node}");
    }
}

#[test]
fn a_copy_from_a_process_that_has_arrived_needs_no_daemon() {
    let (lab, workshop) = (
        Lab::up("copies-arrived", &Options::default()),
        Workshop::new("copies-arrived"),
    );
    let mut parent = Agent::start_detached(&lab, &workshop, "parent");
    does(
        &mut parent,
        &["from ctypes import *; own = c_long(); span = (c_long * 2)(addressof(own), 8)"],
    );
    let child = parent.fork("child");
    does(&mut parent, &["copy = CDLL(None).process_vm_readv"]);
    lab.move_tree(parent.pid, "n2");
    lab.signal_daemon("n2", 9);
    assert_eq!(parent.ask(&format!("copy({}, span, 1, span, 1, 0)", child.pid)), "8");
}
