//! A package's upgrade has replaced the program and the libraries of a process, which then leaves its files.

use super::{Apart, OWN};
use crate::support::spec_in;
use dunlin_lab::harness::request_without_files;
use dunlin_proto::control::ExitStatus;

#[test]
fn a_replaced_program_and_its_replaced_library_travel() {
    let apart = Apart::new("replaced");
    let (lab, stop) = (&apart.lab, apart.workshop.path("stop"));
    apart.at_home("cp /bin/dash /lib/x86_64-linux-gnu/libc.so.6 .");
    let script = format!(
        "unset LD_LIBRARY_PATH; echo ready; until [ -e {} ]; do :; done; printf %05d 42",
        stop.display()
    );
    let (library, program) = (format!("LD_LIBRARY_PATH={OWN}"), format!("{OWN}/dash"));
    let shells = ["0", "65534"].map(|user| {
        let as_user = ["setpriv", "--clear-groups", "--reuid", user, "--regid", user];
        let argv = [&as_user[..], &["env", &library, &program, "-c", &script]].concat();
        let shell = lab.node("n1").run_detached_as(spec_in("/".as_ref(), &argv));
        crate::support::until_it_says(lab, shell, "ready");
        shell
    });
    apart.at_home("for name in *; do echo other >new; mv new $name; done");
    for (shell, node) in ["n2", "n3", "n1"]
        .into_iter()
        .flat_map(|node| shells.map(|shell| (shell, node)))
    {
        lab.move_as(request_without_files(shell, node)).unwrap();
    }
    apart.workshop.file("stop", "");
    for shell in shells {
        assert_eq!(lab.wait(shell), ExitStatus::Code(0));
        assert_eq!(lab.node("n1").logs(shell), "ready\n00042");
    }
}
