//! A program whose mappings are never the same for as long as a move looks at them.

use crate::file_root::does;
use crate::support::agent::Agent;
use crate::support::commands::must;
use crate::support::{Workshop, lives, spec_in};
use dunlin_lab::{Lab, Options};
use dunlin_proto::control::ExitStatus;

#[test]
fn shared_memory_that_is_resized_without_a_rest_moves() {
    let (workshop, lab) = (Workshop::new("resizing"), Lab::up("resizing", &Options::default()));
    let (binary, stop) = (workshop.compile("resizing.c"), workshop.path("stop"));
    let argv = [binary.to_str().unwrap(), stop.to_str().unwrap()];
    let run = lab.node("n1").run_as(spec_in(&workshop.subdir("cwd"), &argv));
    run.until_says("ready\n");
    for node in ["n2", "n3", "n1"] {
        assert_eq!(lab.can_move(run.pid, Some(node)), []);
        lab.move_process(run.pid, node);
        lives(&run);
    }
    workshop.file("stop", "");
    let ended = run.wait();
    assert_eq!(ended.status, ExitStatus::Code(0), "{:?}", ended.stdout.lines().last());
}

/// The thread sleeps most of the time, but never for as long as a look at the many mappings takes.
#[test]
fn a_thread_that_maps_new_memory_between_its_naps_moves() {
    let (workshop, lab) = (Workshop::new("batches"), Lab::up("batches", &Options::default()));
    let mut agent = Agent::start_detached(&lab, &workshop, "loader");
    does(
        &mut agent,
        &[
            "libraries = [mmap.mmap(-1, 4096, mmap.MAP_PRIVATE, prot=p) for p in [1, 3] * 2000]; kept = []",
            "def load(n): fd = os.memfd_create('b'); os.write(fd, b'%d' % n); kept[:] = [mmap.mmap(fd, 0), *kept[:4]]; os.close(fd)",
            "def is_right(n): load(n); time.sleep(0.001); return int(kept[0][:]) == n",
        ],
    );
    agent.send("all(is_right(n) for n, _ in enumerate(iter(lambda: os.path.exists('stop'), True)))");
    for node in ["n2", "n3", "n1"] {
        must(&lab, &["move", &agent.pid.to_string(), node]);
    }
    workshop.file("stop", "");
    assert_eq!(agent.answer(), "True");
}
