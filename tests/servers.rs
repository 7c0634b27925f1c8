//! Real servers move while clients on the outside host use them, and every answer is right.

use crate::support::outside::{Outside, PYTHON, addresses, hears_more, nothing_was_broken};
use crate::support::{JOURNEY, Workshop, program, spec_in};
use dunlin_lab::harness::Run;
use dunlin_lab::{Lab, Options};
use dunlin_proto::control::WindowSize;

/// Starts a lab and a server on n1, and waits until the server is ready.
#[track_caller]
fn serving(name: &str, ready: &str, argv: impl FnOnce(&Workshop) -> Vec<String>) -> (Lab, Workshop, Run) {
    let (lab, workshop) = (Lab::up(name, &Options::default()), Workshop::new(name));
    let argv = argv(&workshop);
    let words: Vec<&str> = argv.iter().map(String::as_str).collect();
    let run = lab.node("n1").run_as(spec_in(&workshop.path(""), &words));
    run.until_says(ready);
    (lab, workshop, run)
}

fn words(command: &str) -> Vec<String> {
    command.split(' ').map(str::to_owned).collect()
}

/// Starts `count` clients of one kind, from `clients.py`, on the outside host.
fn clients(lab: &Lab, kind: &str, port: &str, count: &str) -> Outside {
    let [address, _] = addresses(lab);
    let script = program("clients.py");
    Outside::start(lab, &[PYTHON, script.to_str().unwrap(), kind, &address, port, count])
}

/// Moves a server through the whole journey while its clients work. Checks that no client has seen a wrong answer.
#[track_caller]
fn goes_round(lab: &Lab, server: &Run, mut clients: Outside) {
    hears_more(&mut clients);
    for node in JOURNEY {
        lab.move_process(server.pid, node);
        hears_more(&mut clients);
    }
    let said = clients.last_words();
    eprintln!("{said}");
    assert!(said.contains(" rounds right"), "{said}");
    nothing_was_broken(lab);
}

#[test]
fn redis_with_pipelines_and_a_subscriber() {
    let (lab, _workshop, server) = serving("srv-redis", "Ready to accept connections", |_| {
        let quiet = ["--save", "", "--appendonly", "no"].map(str::to_owned);
        let mut argv = words("/usr/bin/redis-server --port 6379 --bind 0.0.0.0 --protected-mode no");
        argv.extend(quiet);
        argv
    });
    let at_work = clients(&lab, "redis", "6379", "4");
    goes_round(&lab, &server, at_work);
}

#[test]
fn redis_on_nodes_that_are_drained() {
    let (lab, _workshop, server) = serving("srv-drained", "Ready to accept connections", |_| {
        words("/usr/bin/redis-server --port 6379 --bind 0.0.0.0 --protected-mode no --appendonly no")
    });
    let mut at_work = clients(&lab, "redis", "6379", "4");
    for _ in 0..3 {
        hears_more(&mut at_work);
        let node = lab.process(server.pid).expect("a row").node;
        let drained = lab.dunlin(&["drain", &node]);
        // n1 is the only gateway, and has the caller of the run.
        let said = String::from_utf8_lossy(&drained.stderr);
        assert_eq!(drained.status.code(), Some(if node == "n1" { 4 } else { 0 }), "{said}");
        assert_eq!(said.contains("the gateway of n1"), node == "n1", "{said}");
        hears_more(&mut at_work);
        assert_ne!(lab.process(server.pid).expect("a row").node, node);
        assert!(lab.dunlin(&["drain", &node, "--undo"]).status.success());
    }
    let said = at_work.last_words();
    assert!(said.contains(" rounds right"), "{said}");
    nothing_was_broken(&lab);
}

#[test]
fn an_event_loop_of_python() {
    let (lab, _workshop, server) = serving("srv-asyncio", "ready", |_| {
        vec![
            PYTHON.into(),
            program("swapcase.py").display().to_string(),
            "9001".into(),
        ]
    });
    let at_work = clients(&lab, "lines", "9001", "12");
    goes_round(&lab, &server, at_work);
}

#[test]
fn an_event_loop_with_new_connections_all_the_time() {
    let (lab, _workshop, server) = serving("srv-knock", "ready", |_| {
        vec![
            PYTHON.into(),
            program("swapcase.py").display().to_string(),
            "9001".into(),
        ]
    });
    let at_work = clients(&lab, "knock", "9001", "12");
    goes_round(&lab, &server, at_work);
}

#[test]
fn a_web_server_in_go_with_connections_that_come_and_go() {
    let (lab, _workshop, server) = serving("srv-go", "ready", |workshop| {
        vec![workshop.compile("digests.go").display().to_string(), "9002".into()]
    });
    let at_work = clients(&lab, "post", "9002", "8");
    goes_round(&lab, &server, at_work);
}

/// The command line for nginx with a master and two workers. Also creates the files that it serves.
fn nginx(workshop: &Workshop) -> Vec<String> {
    let dir = workshop.path("");
    let dir = dir.to_str().unwrap().trim_end_matches('/');
    let kinds = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"];
    let spools: String = kinds
        .iter()
        .map(|kind| format!("{kind}_temp_path {dir}/{kind}; "))
        .collect();
    let configuration = format!(
        "daemon off; worker_processes 2; pid {dir}/pid; error_log {dir}/errors info;\n\
         events {{ worker_connections 256; }}\n\
         http {{ access_log off; keepalive_requests 100000000; sendfile on; {spools}\n\
         server {{ listen 8080; listen [::]:8080; root {dir}/www; }} }}\n"
    );
    let configuration = workshop.file("nginx.conf", &configuration);
    let www = workshop.subdir("www");
    let make = "import hashlib, random, sys\n\
                big = random.Random(1).randbytes(20 << 20)\n\
                open(sys.argv[1] + '/big', 'wb').write(big)\n\
                open(sys.argv[1] + '/digest', 'w').write(hashlib.sha256(big).hexdigest())\n\
                open(sys.argv[1] + '/page', 'w').write('some text\\n' * 100)";
    let made = std::process::Command::new(PYTHON).args(["-c", make]).arg(&www).status();
    assert!(made.expect("Python").success());
    let path = configuration.to_str().unwrap();
    let argv = ["/usr/sbin/nginx", "-c", path, "-p", dir, "-e", &format!("{dir}/errors")];
    argv.map(str::to_owned).to_vec()
}

#[test]
fn nginx_with_its_workers_keeps_connections_and_downloads() {
    const SECONDS: &str = "8";
    let (lab, workshop) = (Lab::up("srv-nginx", &Options::default()), Workshop::new("srv-nginx"));
    let argv = nginx(&workshop);
    let argv: Vec<&str> = argv.iter().map(String::as_str).collect();
    let server = lab.node("n1").run_as(spec_in(&workshop.path(""), &argv));
    lab.until("both workers", |rows| {
        rows.iter().filter(|row| row.ppid == server.pid).count() == 2
    });
    let mut downloads = clients(&lab, "fetch", "8080", "2");
    hears_more(&mut downloads);
    let [address, _] = addresses(&lab);
    let url = format!("http://{address}:8080/page");
    let load = || {
        let words = ["wrk", "-t", "1", "-c", "40", "-d", SECONDS, "--timeout", "10s", &url];
        let output = lab.node("client").exec(&words);
        String::from_utf8_lossy(&output.stdout).into_owned() + &String::from_utf8_lossy(&output.stderr)
    };
    for said in crate::support::move_under_load(load, |node| drop(lab.move_tree(server.pid, node))) {
        eprintln!("{said}");
        assert!(said.contains("Requests/sec"), "{said}");
        assert!(!said.contains("Socket errors") && !said.contains("Non-2xx"), "{said}");
    }
    hears_more(&mut downloads);
    let said = downloads.last_words();
    let errors = std::fs::read_to_string(workshop.path("errors")).unwrap_or_default();
    assert!(said.contains(" rounds right"), "{said}; nginx says:\n{errors}");
}

#[test]
fn socat_between_a_terminal_and_a_connection() {
    let (lab, workshop) = (Lab::up("srv-tty", &Options::default()), Workshop::new("srv-tty"));
    let argv = ["/usr/bin/socat", "-,echo=0", "TCP4-LISTEN:9003,reuseaddr"];
    let mut spec = spec_in(&workshop.path(""), &argv);
    spec.tty = Some(WindowSize { rows: 24, cols: 80 });
    let mut terminal = lab.node("n1").run_as(spec);
    let [address, _] = addresses(&lab);
    // socat begins to listen when it has started, so the client retries.
    let to = format!("TCP4:{address}:9003,retry=100,interval=0.05");
    let mut outside = Outside::start(&lab, &["/usr/bin/socat", "-", &to]);
    outside.say("hello");
    terminal.until_says("hello");
    for (n, node) in JOURNEY.into_iter().enumerate() {
        lab.move_process(terminal.pid, node);
        outside.say(&format!("line {n} for the terminal"));
        terminal.until_says(&format!("line {n} for the terminal"));
        terminal.type_in(&format!("line {n} for the outside\n"));
        assert_eq!(outside.line(), format!("line {n} for the outside"));
    }
    nothing_was_broken(&lab);
}
