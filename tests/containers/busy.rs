//! Containers and sandboxes that fork while their memory goes ahead.

use super::{Confined, Dock};
use crate::busy_trees::{move_while, slow_links};
use dunlin_lab::Lab;
use dunlin_proto::ids::Pid;

/// `steps` are those of one more new child.
fn forks_in_each_move(lab: &Lab, mut program: Confined, steps: &str) {
    let root: Pid = lab.ps().iter().find(|row| row.ppid == Pid(1)).unwrap().pid;
    program.does("data = os.urandom(14 << 20)");
    for to in ["n2", "n1"] {
        let (reports, before) = move_while(lab, root, to, || {
            // The new children must be small, or their pages take long on this link.
            program.does(&format!(
                "kept, data = data, None; del kept; zombie = family(); fork({steps})"
            ));
            program.ask("tasks()")
        });
        assert_eq!(reports[0].attempts, 1, "to {to}");
        assert_eq!(program.ask("tasks()"), before, "on {to}");
        assert_eq!(program.ask("os.waitpid(zombie, 0)[1] >> 8"), "7");
        program.does("os.kill(-1, 9); data = os.urandom(14 << 20)");
        program.does("try:\n while True: os.wait()\nexcept ChildProcessError: pass");
    }
}

#[test]
fn a_container_moves_with_its_new_processes() {
    let dock = Dock::with("box-forks", "python", &slow_links());
    let program = Confined::start(&dock.lab, &["--image", &dock.image, "--"]);
    forks_in_each_move(&dock.lab, program, "lambda: os.setgid(999), lambda: os.setuid(999)");
}

#[test]
fn a_sandbox_of_a_user_moves_with_its_new_processes() {
    let lab = Lab::up("sandbox-forks", &slow_links());
    let sandbox = format!(
        "--cwd / -- {} bwrap --unshare-all --as-pid-1 --ro-bind /usr /usr --symlink usr/lib /lib --symlink usr/lib64 /lib64 --proc /proc",
        super::enclosed::USER
    );
    let program = Confined::start(&lab, &Vec::from_iter(sandbox.split(' ')));
    forks_in_each_move(&lab, program, "");
}
