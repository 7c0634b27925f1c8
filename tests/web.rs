//! `dunlin web` in a real browser.

use crate::support::agent::{Agent, STICK, agent_spec};
use crate::support::commands::start;
use crate::support::{Workshop, program};
use dunlin_lab::harness::binary_under_test;
use dunlin_lab::{Lab, Options};
use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;
use std::process::{Command, Stdio};

/// Ends the web server when the test ends.
struct Server(std::process::Child);

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[test]
fn programs_are_moved_in_a_browser() {
    let lab = Lab::up("web", &Options::default());
    let workshop = Workshop::new("web");
    let (traveller, _run) = Agent::start(&lab, &workshop, "traveller");
    let mut spec = agent_spec(&workshop, "sitter");
    spec.argv.push("<b>bold</b>\u{202e}".into());
    let sits = lab.node("n1").run_as(spec);
    let mut sitter = Agent::attach(&workshop, "sitter", sits.pid);
    assert_eq!(sitter.ask(STICK), "done", "it cannot move");

    let talker = start(
        &lab,
        "n1",
        &["--name", "talker", "--restart", "always"],
        "echo '<i>said</i>'; python3 -m http.server 8123 >/dev/null 2>&1 & exec sleep 1000",
    );

    let mut web = Command::new(binary_under_test());
    web.args(["--lab", lab.name(), "web"]).stdout(Stdio::piped());
    let mut server = Server(web.spawn().expect("a web server"));
    let mut address = String::new();
    let output = server.0.stdout.take().expect("its output");
    BufReader::new(output).read_line(&mut address).expect("its address");
    let browsed = Command::new("/usr/bin/python3")
        .arg(program("browse.py"))
        .args([address.trim(), &traveller.pid.to_string(), &sitter.pid.to_string()])
        .args([
            talker.to_string().as_ref(),
            binary_under_test().as_os_str(),
            lab.name().as_ref(),
        ])
        .env("HOME", workshop.path(""))
        .output()
        .expect("a browser");
    let said = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    assert!(browsed.status.success(), "{}", said(&browsed.stderr));
    assert_eq!(said(&browsed.stdout), "done\n");
}

#[test]
fn the_token_of_the_metrics_opens_nothing_else() {
    let lab = Lab::up("web-tokens", &Options::default());
    let workshop = Workshop::new("web-tokens");
    let file = workshop.path("token");
    let mut web = Command::new(binary_under_test());
    web.args(["--lab", lab.name(), "web", "--metrics-token-file"])
        .arg(&file);
    let mut server = Server(web.stdout(Stdio::piped()).spawn().expect("a web server"));
    let mut address = String::new();
    let output = server.0.stdout.take().expect("its output");
    BufReader::new(output).read_line(&mut address).expect("its address");
    let (host, of_page) = address.trim().trim_start_matches("http://").split_once("/#").unwrap();
    let of_metrics = std::fs::read_to_string(&file).unwrap();
    let status = |request: &str, token: &str| {
        let mut stream = TcpStream::connect(host).unwrap();
        write!(
            stream,
            "{request} HTTP/1.0\r\nAuthorization: Bearer {}\r\n\r\n",
            token.trim()
        )
        .unwrap();
        let line = BufReader::new(stream).lines().next().unwrap().unwrap();
        line.split(' ').nth(1).unwrap().to_owned()
    };

    assert_eq!(
        [&of_metrics, of_page, ""].map(|token| status("GET /metrics", token)),
        ["200", "200", "401"]
    );
    assert_eq!(status("GET /api/cluster", of_page), "200");
    for request in [
        "GET /api/cluster",
        "GET /api/logs?pid=1",
        "POST /api/moves",
        "POST /api/drains",
    ] {
        assert_eq!(status(request, &of_metrics), "401", "{request}");
    }
    let same = web.arg("--token-file").arg(&file).output().unwrap();
    assert_eq!(same.status.code(), Some(2), "{same:?}");
}
