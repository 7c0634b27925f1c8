//! `dunlin web` in a real browser.

use crate::support::{Workshop, program};
use dunlin_lab::harness::binary_under_test;
use dunlin_lab::up::Files;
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

/// Does a job of `programs/browse` in a new lab.
#[track_caller]
fn browse(job: &str) {
    browse_with(job, Options::default());
}

#[track_caller]
fn browse_with(job: &str, options: Options) {
    let options = Options {
        gateway: "n1,n2,n3".into(),
        files: Files::Own(Vec::new()),
        ..options
    };
    let name = format!("web-{}", job.replace(['.', '_'], ""));
    let lab = Lab::up(&name, &options);
    let workshop = Workshop::new(&name);
    let browsed = Command::new("/usr/bin/python3")
        .arg("-B")
        .arg(program("browse"))
        .arg(binary_under_test())
        .args([lab.name(), job])
        .env("HOME", workshop.path(""))
        .output()
        .expect("a browser");
    assert!(browsed.status.success(), "{}", String::from_utf8_lossy(&browsed.stderr));
    assert_eq!(String::from_utf8_lossy(&browsed.stdout), "done\n");
}

#[test]
fn programs_are_moved_with_the_mouse() {
    browse("moves.with_the_mouse");
}

#[test]
fn no_key_moves_a_program_by_accident() {
    browse("moves.with_the_keyboard");
}

#[test]
fn the_page_works_on_a_phone() {
    browse("moves.on_a_phone");
}

#[test]
fn the_servers_of_a_start_script_move_together() {
    browse("moves.what_a_start_script_has_left");
}

#[test]
fn no_part_of_a_program_leaves_if_another_cannot() {
    browse("moves.no_part_leaves_if_another_cannot");
}

#[test]
fn a_program_on_two_nodes_is_one_and_moves_whole() {
    browse("moves.a_program_on_two_nodes");
}

#[test]
fn each_obstacle_is_shown_with_its_process() {
    browse("moves.each_obstacle_with_its_process");
}

#[test]
fn a_drain_shows_its_plan_first_and_ends_safe() {
    browse("drains.the_plan_comes_first");
}

#[test]
fn a_refused_drain_outlasts_a_reload() {
    browse("drains.a_refusal_stays_in_the_box");
}

#[test]
fn an_empty_node_that_is_needed_does_not_look_safe() {
    browse("drains.an_empty_node_that_is_needed");
}

#[test]
fn a_running_drain_shows_its_progress_and_can_be_ended() {
    let slow_links = Options {
        rate_bits: Some(100_000_000),
        ..Options::default()
    };
    browse_with("drains.ended_half_way", slow_links);
}

#[test]
fn a_failing_service_shows_its_reason_and_its_log() {
    browse("troubles.a_service_that_fails");
}

#[test]
fn a_card_tells_of_replaced_code() {
    browse("troubles.replaced_code");
}

#[test]
fn cards_tell_what_a_dead_node_has_taken_away() {
    browse("troubles.a_node_without_power");
}

#[test]
fn a_node_that_is_cut_off_shows_frozen_programs() {
    browse("troubles.a_node_that_is_cut_off");
}

#[test]
fn each_card_has_the_log_of_its_run() {
    browse("views.logs");
}

#[test]
fn a_command_that_looks_like_markup_stays_text() {
    browse("views.names_stay_text");
}

#[test]
fn a_new_token_works_in_the_same_tab() {
    browse("views.a_new_token_in_the_same_tab");
}

#[test]
fn a_health_check_has_no_card() {
    browse("views.a_health_check_has_no_card");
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
        "GET /api/events",
        "GET /api/status",
        "GET /api/logs?program=1",
        "GET /api/plans?node=n1",
        "GET /api/verdicts?pid=1",
        "POST /api/moves",
        "POST /api/drains",
    ] {
        for token in [of_metrics.as_str(), "", &"0".repeat(of_page.len())] {
            assert_eq!(status(request, token), "401", "{request}");
        }
    }
    let same = web.arg("--token-file").arg(&file).output().unwrap();
    assert_eq!(same.status.code(), Some(2), "{same:?}");
}
