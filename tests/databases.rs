//! Databases, as Debian installs them, go round three nodes while clients outside use them.

use crate::busy_trees::{are_mostly_first, move_ahead};
use crate::file_root::{Apart, OWN};
use crate::support::commands::{must, start};
use crate::support::outside::{Outside, PYTHON, addresses, nothing_was_broken};
use crate::support::postgres::{self, SUMS};
use crate::support::{LEAST_MOVES, Workshop, program, until};
use dunlin_lab::harness::{request, spec};
use dunlin_lab::{Lab, Options};
use dunlin_proto::control::{MoveRequest, RunSpec, WaitFor};
use dunlin_proto::ids::Pid;

const VOLUME: &str = "/srv/data";

/// Runs a client on the outside host, and returns its output.
fn client(lab: &Lab, argv: &[&str]) -> String {
    let output = lab.node("client").exec(argv);
    let said = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(
        output.status.success(),
        "{argv:?}: {said}{}",
        String::from_utf8_lossy(&output.stderr)
    );
    said
}

/// Moves a server from node to node until the clients are done. Returns what they said.
fn move_during(lab: &Lab, server: Pid, clients: impl FnOnce() -> String + Send) -> String {
    std::thread::scope(|scope| {
        let clients = scope.spawn(clients);
        for (moves, node) in ["n2", "n3", "n1"].into_iter().cycle().enumerate() {
            if clients.is_finished() && moves >= LEAST_MOVES {
                break;
            }
            lab.move_tree(server, node);
        }
        clients.join().unwrap()
    })
}

/// Runs a client of PostgreSQL on the outside host.
pub fn postgres_client(lab: &Lab, program: &str, arguments: &[&str]) -> String {
    let [outside, _] = addresses(lab);
    client(lab, &[&[program, "-h", &outside, "-U", "postgres"], arguments].concat())
}

/// Starts PostgreSQL on n1 with a new directory, and waits until it answers. In [`VOLUME`], commits are synced.
fn start_postgres(lab: &Lab, data: &str, shared_buffers: &str) -> Pid {
    let is_volume = data == VOLUME;
    const AS: [&str; 3] = ["--reuid=postgres", "--regid=postgres", "--clear-groups"];
    let [initdb, server] = ["initdb", "postgres"].map(|name| postgres::programs().join(name).display().to_string());
    let script = format!(
        "install -d -o postgres {data}; setpriv {} {initdb} -D {data} -A trust --no-sync; \
         echo 'host all all all trust' >>{data}/pg_hba.conf; echo made",
        AS.join(" ")
    );
    let made = lab.node("n1").run(&["sh", "-ec", &script]).wait();
    assert!(made.stdout.ends_with("made\n"), "{}", made.stderr);
    let settings = [
        "listen_addresses=*",
        &format!("shared_buffers={shared_buffers}"),
        &format!("fsync={is_volume}"),
        &format!("unix_socket_directories={data}"),
    ];
    let settings = settings.iter().flat_map(|setting| ["-c", setting]);
    let argv: Vec<&str> = ["/usr/bin/setpriv"]
        .into_iter()
        .chain(AS)
        .chain([&*server, "-D", data])
        .collect();
    let argv: Vec<&str> = argv.into_iter().chain(settings).collect();
    let server = lab.node("n1").run_detached_as(RunSpec {
        volumes: Vec::from_iter(is_volume.then(|| data.into())),
        ..spec(&argv)
    });
    let [outside, _] = addresses(lab);
    lab.until("postgresql answers", |_| {
        let argv = ["/usr/bin/pg_isready", "-h", &outside, "-U", "postgres"];
        lab.node("client").exec(&argv).status.success()
    });
    server
}

#[test]
fn a_backend_of_postgresql_leaves_its_server_and_returns_under_load() {
    let apart = Apart::new("backend");
    let lab = &apart.lab;
    let server = start_postgres(lab, &format!("{OWN}/data"), "16MB");
    postgres_client(lab, "/usr/bin/pgbench", &["-i", "-q", "postgres"]);
    let ([outside, _], script) = (addresses(lab), program("transfers.py"));
    let mut sessions = Outside::start(lab, &[PYTHON, script.to_str().unwrap(), &outside]);
    let [backend, idle] = [(); 2].map(|()| Pid(sessions.line().parse().unwrap()));
    for (moves, node) in ["n2", "n1"].into_iter().cycle().take(40).enumerate() {
        // At first, each return makes the shared memory ordinary again. To share it anew takes most of the time.
        if moves == 3 {
            lab.move_process(idle, "n3");
        }
        let asked = MoveRequest {
            wait: WaitFor::Resumed,
            ..request(backend, node)
        };
        lab.move_as(asked).unwrap();
        sessions.say("more");
        assert_eq!(sessions.line(), "committed");
    }
    lab.move_process(backend, "n2");
    sessions.say("stop");
    assert_eq!(sessions.line(), "all are in the history");
    assert_eq!(postgres_client(lab, "/usr/bin/psql", &["-tAc", SUMS]).trim(), "t");
    let checked = postgres::programs().join("pg_amcheck").display().to_string();
    assert_eq!(
        postgres_client(lab, &checked, &["--install-missing", "--heapallindexed", "postgres"]),
        ""
    );
    // An idle backend learns of the server's death by the end of a pipe.
    lab.kill(server, 9);
    lab.until("the end of the backends", |rows| {
        rows.iter().all(|row| ![backend, idle].contains(&row.pid))
    });
}

#[test]
fn postgresql_moves_under_load_with_large_shared_buffers() {
    let (lab, workshop) = (Lab::up("postgres", &Options::default()), Workshop::new("postgres"));
    let data = workshop.path("data").display().to_string();
    let server = start_postgres(&lab, &data, "2GB");
    let bench = |arguments: &[&str]| postgres_client(&lab, "/usr/bin/pgbench", arguments);
    bench(&["-i", "-q", "-s", "10", "postgres"]);
    let said = move_during(&lab, server, || bench(&["-c", "8", "-j", "2", "-T", "15", "postgres"]));
    assert!(said.contains("number of failed transactions: 0 "), "{said}");
    assert_eq!(postgres_client(&lab, "/usr/bin/psql", &["-tAc", SUMS]).trim(), "t");
    // A program on the server's node finds it at its unix socket.
    let node = &lab.process(server).unwrap().node;
    let local = lab
        .node(node)
        .run(&["/usr/bin/psql", "-h", &data, "-U", "postgres", "-tAc", SUMS]);
    assert_eq!(local.wait().stdout.trim(), "t");
    // A fast shutdown, which writes everything back.
    lab.kill(server, 2);
    lab.until("postgresql has ended", |rows| rows.is_empty());
    let log = std::fs::read_dir(&data)
        .unwrap()
        .flatten()
        .any(|entry| entry.file_name() == "postmaster.pid");
    assert!(!log, "it did not shut down in order");
}

#[test]
fn postgresql_moves_at_the_first_attempt_with_a_connection_for_each_transaction() {
    let lab = Lab::up("reconnecting", &Options::default());
    let server = start_postgres(&lab, VOLUME, "16MB");
    postgres_client(&lab, "/usr/bin/pgbench", &["-i", "-q", "postgres"]);
    let [outside, _] = addresses(&lab);
    let mut bench = Outside::start(
        &lab,
        &[
            "sh",
            "-c",
            &postgres::load(&outside, 30).replace("pgbench ", "pgbench -C "),
        ],
    );
    let attempts = ["n2", "n3", "n1", "n3", "n2"].map(|to| move_ahead(&lab, server, to)[0].attempts);
    postgres::saw_no_error(&bench.last_words());
    assert_eq!(postgres_client(&lab, "/usr/bin/psql", &["-tAc", SUMS]).trim(), "t");
    are_mostly_first(&attempts);
}

#[test]
fn postgresql_serves_while_each_node_is_drained_and_switched_off() {
    let options = Options {
        gateway: "n1,n2,n3".into(),
        ..Options::default()
    };
    let lab = Lab::up("rolling", &options);
    start_postgres(&lab, VOLUME, "16MB");
    postgres_client(&lab, "/usr/bin/pgbench", &["-i", "-q", "postgres"]);
    let ([outside, _], script) = (addresses(&lab), program("transfers.py"));
    let mut sessions = Outside::start(&lab, &[PYTHON, script.to_str().unwrap(), &outside]);
    let _backends = [(); 2].map(|()| sessions.line());
    let mut bench = Outside::start(&lab, &["sh", "-c", &postgres::load(&outside, 20)]);
    let mut serves = || {
        sessions.say("more");
        assert_eq!(sessions.line(), "committed");
        let said = postgres_client(&lab, "/usr/bin/pgbench", &["-n", "-c", "2", "-t", "5", "postgres"]);
        assert!(said.contains("number of failed transactions: 0 "), "{said}");
    };
    for node in ["n1", "n2", "n3"] {
        must(&lab, &["drain", node]);
        must(&lab, &["lab", "off", node]);
        serves();
        must(&lab, &["lab", "on", node]);
        must(&lab, &["drain", node, "--undo"]);
        lab.until("all is well", |_| lab.dunlin(&["status"]).status.success());
        serves();
    }
    postgres::saw_no_error(&bench.last_words());
    assert_eq!(postgres_client(&lab, "/usr/bin/psql", &["-tAc", SUMS]).trim(), "t");
    let checked = postgres::programs().join("pg_amcheck").display().to_string();
    assert_eq!(
        postgres_client(&lab, &checked, &["--install-missing", "--heapallindexed", "postgres"]),
        ""
    );
    nothing_was_broken(&lab);
}

#[test]
fn postgresql_is_drained_with_a_busy_client_on_loopback() {
    let lab = Lab::up("local-client", &Options::default());
    start_postgres(&lab, VOLUME, "16MB");
    postgres_client(&lab, "/usr/bin/pgbench", &["-i", "-q", "postgres"]);
    let script = "exec pgbench -h 127.0.0.1 -U postgres -n -c 2 -R 100 -P 1 -T 600 postgres";
    let client = start(&lab, "n1", &["--cwd", "/"], script).to_string();
    let advances = || {
        let log = || must(&lab, &["--node", "n2", "logs", &client]);
        let seen = log().len();
        until("it commits", || {
            log()[seen..]
                .lines()
                .skip(1)
                .any(|it| it.contains(" tps") && !it.contains(" 0.0 tps"))
        });
        assert!(!log().contains("error"), "{}", log());
    };
    advances();
    must(&lab, &["drain", "n1"]);
    must(&lab, &["lab", "off", "n1"]);
    until("n1 is dead", || {
        must(&lab, &["--node", "n2", "events"]).contains("n1 is dead")
    });
    advances();
}

#[test]
fn mariadb_moves_under_load() {
    let lab = Lab::up("mariadb", &Options::default());
    // Its locks would keep it from moving on a shared file system.
    let data = "/var/tmp/mariadb";
    let install = format!(
        "install -d -o mysql {data}; \
         mariadb-install-db --user=mysql --auth-root-authentication-method=normal --datadir={data} >/dev/null; echo made"
    );
    let made = lab.node("n1").run(&["sh", "-ec", &install]).wait();
    assert_eq!(made.stdout, "made\n", "{}", made.stderr);
    let socket = format!("{data}/socket");
    let server = lab.node("n1").run_detached(&[
        "/usr/sbin/mariadbd",
        "--user=mysql",
        "--bind-address=0.0.0.0",
        "--skip-name-resolve",
        &format!("--datadir={data}"),
        &format!("--socket={socket}"),
        &format!("--pid-file={data}/pid"),
    ]);
    let grant = "create user u@'%' identified by 'p'; grant all on *.* to u@'%'";
    let ask = |node: &str, what: &str| {
        lab.node(node)
            .run(&["/usr/bin/mariadb", "-uroot", "-S", &socket, "-Ne", what])
            .wait()
    };
    lab.until("mariadb answers", |_| ask("n1", "select 1").stdout.trim() == "1");
    assert_eq!(ask("n1", grant).stderr, "");
    let [outside, _] = addresses(&lab);
    let said = move_during(&lab, server, || {
        let load = [
            "--auto-generate-sql",
            "--auto-generate-sql-load-type=mixed",
            "--concurrency=8",
        ];
        let argv = [
            "/usr/bin/mariadb-slap",
            "-h",
            &outside,
            "-uu",
            "-pp",
            "--number-of-queries=8000",
        ];
        client(&lab, &argv.into_iter().chain(load).collect::<Vec<_>>())
    });
    assert!(said.contains("Benchmark"), "{said}");
    assert_eq!(ask("n1", "select 2").stdout.trim(), "2");
    lab.kill(server, 15);
    lab.until("mariadb has ended", |rows| rows.is_empty());
}
