//! A program whose mappings are never the same for as long as a move looks at them.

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
