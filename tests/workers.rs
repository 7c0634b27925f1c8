//! A worker of a real program runs on another node than the rest.

use crate::support::agent::Agent;
use crate::support::outside::{Outside, PYTHON, addresses};
use crate::support::{Workshop, program};
use dunlin_lab::{Lab, Options};
use dunlin_proto::control::ExitStatus;
use dunlin_proto::ids::Pid;

fn pids(text: &str) -> Vec<Pid> {
    let words = text.split(|letter: char| !letter.is_ascii_digit());
    words.flat_map(str::parse).map(Pid).collect()
}

#[test]
fn a_pool_of_python_works_on_three_nodes() {
    let (lab, workshop) = (Lab::up("pool", &Options::default()), Workshop::new("pool"));
    let (mut parent, _run) = Agent::start(&lab, &workshop, "parent");
    parent.ask("sys.dont_write_bytecode = True; import pooled");
    let workers = pids(&parent.ask("pooled.start(3)"));
    for (worker, to) in [(0, "n2"), (1, "n2"), (0, "n3"), (1, "n1"), (2, "n2")] {
        parent.send("pooled.is_right()");
        lab.move_process(workers[worker], to);
        assert_eq!(parent.answer(), "True");
        assert_eq!(parent.ask("pooled.is_right()"), "True");
    }
    assert_eq!(parent.ask("pooled.finish()"), "[0, 0, 0]");
}

/// Starts nginx with two workers on n1. It allows one request a minute for each key.
fn start_nginx(lab: &Lab, workshop: &Workshop) -> Pid {
    let kinds = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"];
    let spools = kinds.map(|kind| format!("{kind}_temp_path {kind};")).concat();
    let configuration = format!(
        "daemon off; worker_processes 2; pid pid; error_log errors; events {{}}\n\
         http {{ access_log accesses; {spools} limit_req_zone $arg_key zone=keys:1m rate=1r/m;\n\
         server {{ listen 8080; listen [::]:8080; add_header Worker $pid;\n\
         location / {{ limit_req zone=keys; empty_gif; }} }} }}\n"
    );
    let (path, dir) = (workshop.file("nginx.conf", &configuration), workshop.path(""));
    let (path, dir) = (path.to_str().unwrap(), dir.to_str().unwrap());
    let master = lab
        .node("n1")
        .run_detached(&["/usr/sbin/nginx", "-c", path, "-p", dir, "-e", "errors"]);
    lab.until("both workers", |rows| {
        rows.iter().filter(|row| row.ppid == master).count() == 2
    });
    master
}

#[test]
fn workers_of_nginx_on_two_nodes_keep_one_limit() {
    const SIGQUIT: i32 = 3;
    let (lab, workshop) = (Lab::up("limit-req", &Options::default()), Workshop::new("limit-req"));
    let master = start_nginx(&lab, &workshop);
    let ([address, _], script) = (addresses(&lab), program("limited.py"));
    let mut client = Outside::start(&lab, &[PYTHON, script.to_str().unwrap(), &address]);
    let workers = pids(&client.line());
    // In the end, the worker that has returned accepts the new connections.
    for (round, (moved, to)) in [(0, "n2"), (0, "n3"), (0, "n1"), (1, "n2")].into_iter().enumerate() {
        lab.move_process(workers[moved], to);
        for (worker, key, status) in [
            (0, 'a', "200"),
            (1, 'a', "503"),
            (1, 'b', "200"),
            (0, 'b', "503"),
            (2, 'b', "503"),
        ] {
            client.say(&format!("{worker} {key}{round}"));
            assert_eq!(client.line(), status);
        }
    }
    // The master tells the workers through their socket pairs.
    lab.kill(master, SIGQUIT);
    assert_eq!(lab.wait(master), ExitStatus::Code(0));
    let log = |name| std::fs::read_to_string(workshop.path(name)).unwrap();
    assert_eq!(log("accesses").matches("\" 503 ").count(), 12);
    assert!(!log("errors").contains("[alert]"), "{}", log("errors"));
}
