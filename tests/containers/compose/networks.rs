//! Who finds and reaches whom.

use super::{Dock, Stack, said};
use crate::support::commands::must;
use crate::support::outside::{Outside, PYTHON};

const SITE: &str = "
x-server: &server
  image: IMAGE
  command: sh -c 'echo $COMPOSE_PROJECT_NAME $$(hostname) >index.html; exec httpd -f -p 80'
  stop_signal: SIGKILL
  restart: always
  healthcheck: {test: 'wget -qO- 127.0.0.1', interval: 1s, start_period: 30s}
services:
  web: {<<: *server, networks: [front]}
  app: {<<: *server, networks: [front, back]}
  db: {<<: *server, networks: {back: {aliases: [sql]}}}
networks: {front: , back: {internal: true}}";

/// What a service gets from a host, or the last word of its error.
fn fetch(stack: &Stack<'_>, service: &str, host: &str) -> String {
    let answer = stack.exec(
        service,
        &format!("RES_OPTIONS='timeout:1 attempts:1' timeout 20 wget -qO- http://{host}/ 2>&1 || true"),
    );
    match answer.strip_prefix("wget: ") {
        Some(error) if error.starts_with("bad address") => "unknown".into(),
        Some(error) => error.rsplit(": ").next().unwrap().trim().into(),
        None => answer.trim().into(),
    }
}

#[test]
fn short_names_and_packets_stay_within_their_networks() {
    let dock = Dock::new("compose-names", "shell");
    let (blog, shop) = (Stack::new(&dock, "blog", SITE), Stack::new(&dock, "shop", SITE));
    blog.up(&[]);
    shop.up(&[]);
    let address = |program: &str| {
        let found: serde_json::Value = serde_json::from_str(&must(&dock.lab, &["inspect", program])).unwrap();
        found["container"]["address"].as_str().unwrap().to_owned()
    };
    let plain = "run -d --on n2 --leave-files --cwd / -- busybox httpd -f -p 8000 -h /proc";
    must(&dock.lab, &Vec::from_iter(plain.split(' ')));
    let outside = format!("{}:8000", dock.lab.layout().inside().0);
    let check = |when: &str| {
        for (stack, service, host, answer) in [
            (&blog, "app", "db", "blog blog-db"),
            (&shop, "app", "db", "shop shop-db"),
            (&shop, "app", "sql", "shop shop-db"),
            (&shop, "web", "app", "shop shop-app"),
            (&shop, "web", "db", "unknown"),
            (&shop, "app", "blog-db", "unknown"),
            (&shop, "web", &address("shop-db"), "Network is unreachable"),
            (&shop, "app", &address("blog-app"), "Network is unreachable"),
            (&shop, "db", &outside, "Network is unreachable"),
            (&shop, "app", &outside, "HTTP/1.1 404 Not Found"),
        ] {
            assert_eq!(fetch(stack, service, host), answer, "{service} calls {host} {when}");
        }
    };
    check("at first");
    let stranger = ["--", "timeout", "20", "wget", "-qO-", &address("shop-app")];
    super::has(said(&dock.run(&stranger), 1), "Network is unreachable");
    must(&dock.lab, &["drain", "n1"]);
    must(&dock.lab, &["drain", "n1", "--undo"]);
    check("after a drain");
    shop.up(&["--force-recreate", "db"]);
    check("after a new start");
}

#[test]
fn a_container_opens_thousands_of_connections_to_one_port_and_then_gets_an_error() {
    let dock = Dock::new("compose-callers", "python");
    let listener = "
import resource, socket
resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
door, ends = socket.create_server(('', 7000), backlog=4096), []
print('listening', flush=True)
while ends.append(door.accept()[0]) is None:
    ends[-1].send(b'!')";
    let mut server = Outside::start(&dock.lab, &[PYTHON, "-c", listener]);
    assert_eq!(server.line(), "listening");
    let caller = "
import errno, socket, sys
calls = []
try:
    while True:
        calls.append(socket.socket())
        calls[-1].settimeout(20)
        calls[-1].connect((sys.argv[1], 7000))
        assert calls[-1].recv(1) == b'!'
except OSError as error:
    assert error.errno == errno.ENETUNREACH, error
    print(len(calls))";
    let host = dock.lab.layout().client().0.to_string();
    let told = said(&dock.run(&["--", "python3", "-c", caller, &host]), 0);
    let count: u32 = told.lines().next().unwrap().parse().unwrap();
    assert!(count > 2000, "{count}");
}
