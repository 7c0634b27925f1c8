//! Compose files: docs/reference/compose.md.

mod files;
mod networks;
mod sleep;
pub mod tally;
mod updates;

use super::{Dock, directories, has, said};
use crate::support::commands::{must, rows};
use crate::support::until;
use dunlin_lab::harness::binary_under_test;
use serde_json::Value;
use std::io::{BufRead, BufReader};
use std::process::{Command, Output, Stdio};

/// The first keys of a service that only waits. `IMAGE` stands for the lab's image.
const IDLE: &str = "image: IMAGE, command: [sleep, '1000'], stop_signal: SIGKILL";

/// A project in a directory of its name.
struct Stack<'a> {
    dock: &'a Dock,
    name: &'a str,
}

impl<'a> Stack<'a> {
    fn new(dock: &'a Dock, name: &'a str, text: &str) -> Stack<'a> {
        let stack = Stack { dock, name };
        stack.write("compose.yaml", text);
        stack
    }

    fn write(&self, file: &str, text: &str) {
        let path = self.dock.workshop.path(self.name).join(file);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, text.replace("IDLE", IDLE).replace("IMAGE", &self.dock.image)).unwrap();
    }

    /// Gives a command with the file to n1.
    fn call(&self, words: &[&str]) -> Output {
        let file = self.dock.workshop.path(self.name).join("compose.yaml");
        let before = ["--node", "n1", "compose", "-f", file.to_str().unwrap()];
        self.dock.lab.dunlin(&[&before, words].concat())
    }

    #[track_caller]
    fn up(&self, words: &[&str]) -> String {
        said(&self.call(&[&["up", "-d"], words].concat()), 0)
    }

    /// Gives a command to n3, which has only the project's name.
    fn ask(&self, words: &[&str]) -> Output {
        let before = ["--node", "n3", "compose", "-p", self.name];
        self.dock.lab.dunlin(&[&before, words].concat())
    }

    #[track_caller]
    fn exec(&self, service: &str, script: &str) -> String {
        said(&self.ask(&["exec", service, "sh", "-ec", script]), 0)
    }

    #[track_caller]
    fn row(&self, service: &str) -> Value {
        let all: Vec<Value> = serde_json::from_slice(&self.ask(&["ps", "--json"]).stdout).unwrap();
        all.into_iter().find(|row| row["service"] == service).unwrap()
    }
}

fn volume_names(dock: &Dock) -> Vec<String> {
    let all = rows(&dock.lab, &["--node", "n3", "volumes"]);
    let named = all
        .iter()
        .filter_map(|row| row["path"].as_str()?.strip_prefix("/var/lib/dunlin-volumes/"));
    named.map(String::from).collect()
}

const SHOP: &str = r#"
services:
  db:
    image: IMAGE
    command: sh -c 'echo preparing; sleep 1; touch /tmp/ready; exec httpd -f -p 80 -h /data'
    init: true
    restart: always
    volumes: [data:/data]
    healthcheck: {test: test -e /tmp/ready, interval: 1s, start_period: 30s}
  migration:
    image: IMAGE
    command: sh -c 'echo row >>/data/table && sync /data/table /data'
    volumes: [data:/data]
    depends_on: {db: {condition: service_healthy}}
  app:
    image: IMAGE
    command: sh -ec 'wget -qO- http://db/table; exec sleep 1000'
    stop_signal: SIGKILL
    restart: always
    environment: {EDITION: "${EDITION:-first}"}
    depends_on: {migration: {condition: service_completed_successfully}}
volumes: {data: }
"#;

#[test]
fn a_stack_starts_in_order_and_only_down_with_volumes_deletes_its_data() {
    let dock = Dock::new("compose-life", "shell");
    let shop = Stack::new(&dock, "shop", SHOP);
    has(
        shop.up(&["--dry-run"]),
        "db would start: dunlin run --detach --name=shop-db",
    );
    assert_eq!(dock.lab.ps(), []);

    let told = shop.up(&[]);
    let started = Vec::from_iter(told.lines().filter_map(|line| line.strip_suffix(" has started")));
    assert_eq!(started, ["db", "migration", "app"]);
    assert_eq!(shop.row("db")["health"], "healthy");
    until("the application has read the row", || {
        said(&shop.ask(&["logs"]), 0).ends_with("| preparing\napp       | row\n")
    });

    let (db, app) = (shop.row("db")["pid"].clone(), shop.row("app")["pid"].clone());
    shop.write(".env", "EDITION=second\n");
    let told = shop.up(&[]);
    has(told.clone(), "db is up to date");
    has(told, "app is replaced");
    assert_eq!(shop.row("db")["pid"], db);
    assert_ne!(shop.row("app")["pid"], app);
    assert_eq!(shop.exec("app", "echo $EDITION"), "second\n");

    said(&shop.ask(&["down"]), 0);
    assert_eq!((dock.lab.ps(), directories(&dock)), (vec![], String::new()));
    shop.up(&["db"]);
    assert_eq!(shop.exec("db", "cat /data/table"), "row\nrow\n");

    said(&shop.ask(&["down", "--volumes"]), 0);
    assert_eq!(volume_names(&dock), [""; 0]);
    has(said(&shop.ask(&["ps"]), 3), "no project shop");
    shop.up(&["db"]);
    assert_eq!(shop.exec("db", "ls /data"), "");
}

#[test]
fn with_two_copies_a_stack_survives_the_death_of_its_node() {
    let dock = Dock::new("compose-copies", "shell");
    let text = SHOP.replace("    init: true\n", "    init: true\n    secrets: [key]\n")
        + "secrets: {key: {file: ./key}}\nx-dunlin: {copies: 2, volume_size: 32M}\n";
    let shop = Stack::new(&dock, "shop", &text);
    shop.write("key", "sesame");
    shop.up(&[]);
    assert_eq!(shop.row("db")["node"], "n1");
    let volumes = rows(&dock.lab, &["volumes"]);
    let standby = volumes.iter().find_map(|row| row["standby"].as_str()).unwrap();
    assert_eq!(
        rows(&dock.lab, &["--node", standby, "images"]).len(),
        2,
        "its image and its secret"
    );
    must(&dock.lab, &["lab", "off", "n1"]);
    until("the database runs elsewhere", || {
        let row = shop.row("db");
        row["node"] != "n1" && row["health"] == "healthy"
    });
    until("the application runs", || shop.row("app")["state"] == "running");
    assert_eq!(shop.exec("app", "wget -qO- http://db/table"), "row\n");
    assert_eq!(shop.exec("db", "cat /run/secrets/key"), "sesame");
}

#[test]
fn the_containers_of_a_volume_leave_for_one_node() {
    let dock = Dock::new("compose-sharers", "shell");
    let text = "
services:
  one: {IDLE, volumes: [left:/left]}
  two: {IDLE, volumes: [left:/left, right:/right]}
  three: {IDLE, volumes: ['right:/right:ro']}
volumes: {left: , right: }";
    let stack = Stack::new(&dock, "shared", text);
    stack.up(&[]);
    let nodes = || ["one", "two", "three"].map(|service| stack.row(service)["node"].clone());
    assert_eq!(nodes(), ["n1"; 3]);
    must(&dock.lab, &["--node", "n3", "drain", "n1"]);
    must(&dock.lab, &["lab", "off", "n1"]);
    let [first, second, third] = nodes();
    assert!(
        first != "n1" && first == second && first == third,
        "{first} {second} {third}"
    );
    stack.exec("two", "echo a >/left/file; echo b >/right/file");
    assert_eq!(
        stack.exec("one", "cat /left/file") + &stack.exec("three", "cat /right/file"),
        "a\nb\n"
    );
}

#[test]
fn logs_keep_their_times_over_a_restart_and_a_drain() {
    let dock = Dock::new("compose-logs", "shell");
    let script = "echo start; trap \"echo signal\" USR1; while :; do sleep 1 & wait; done";
    let text = format!(
        "services: {{app: {{image: IMAGE, command: [sh, -c, '{script}'], restart: always, stop_signal: SIGKILL}}}}"
    );
    let stack = Stack::new(&dock, "chat", &text);
    let logs = |words: &[&str]| must(&dock.lab, &[&["--node", "n3", "logs", "chat-app"], words].concat());
    stack.up(&[]);
    until("it has started", || logs(&[]) == "start\n");
    must(&dock.lab, &["restart", "chat-app"]);
    until("it has started again", || logs(&["--since", "1h"]) == "start\nstart\n");
    let before = logs(&["--timestamps"]);

    let node = stack.row("app")["node"].as_str().unwrap().to_owned();
    must(&dock.lab, &["drain", &node]);
    stack.exec("app", "kill -USR1 1");
    until("it has got the signal", || logs(&[]) == "start\nsignal\n");
    let after = logs(&["--timestamps"]);
    let last = after.strip_prefix(&before).expect("the old lines have their old times");
    let (time, line) = last.split_once(' ').unwrap();
    assert_eq!((line, logs(&["--since", time]).as_str()), ("signal\n", "signal\n"));
    assert!(after.lines().is_sorted(), "{after}");
    assert_eq!(logs(&["--since", "1h", "--tail", "2"]), "start\nsignal\n");
}

#[test]
fn fifty_projects_have_nine_volumes_each() {
    let dock = Dock::new("compose-many", "shell");
    let mounts = Vec::from_iter((0..9).map(|number| format!("v{number}:/v{number}"))).join(", ");
    let volumes = String::from_iter((0..9).map(|number| format!("  v{number}:\n")));
    let text = format!("services: {{db: {{IDLE, restart: always, volumes: [{mounts}]}}}}\nvolumes:\n{volumes}");
    let names = Vec::from_iter((0..50).map(|number| format!("site{number}")));
    let stacks = Vec::from_iter(names.iter().map(|name| Stack::new(&dock, name, &text)));
    for stack in &stacks {
        stack.up(&[]);
        stack.exec("db", &format!("echo {} >/v8/name", stack.name));
    }
    assert_eq!(volume_names(&dock).len(), 450);
    must(&dock.lab, &["move", "site7-db", "n2"]);
    must(&dock.lab, &["restart", "site49-db"]);
    for stack in &stacks {
        assert_eq!(stack.exec("db", "cat /v8/name").trim(), stack.name);
    }
}

#[test]
fn in_the_foreground_up_shows_the_output_and_stops_the_services_at_a_signal() {
    let dock = Dock::new("compose-front", "shell");
    let text =
        "services: {app: {image: IMAGE, command: sh -c 'echo hello; exec sleep 1000', init: true, restart: always}}";
    let stack = Stack::new(&dock, "front", text);
    let mut command = Command::new(binary_under_test());
    command.args(["--lab", dock.lab.name(), "compose", "up"]);
    let mut up = command
        .current_dir(dock.workshop.path("front"))
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut lines = BufReader::new(up.stdout.take().unwrap()).lines().map(Result::unwrap);
    assert_eq!(
        Vec::from_iter(lines.by_ref().take(2)),
        ["app has started", "app | hello"]
    );
    dock.sh(&format!("kill -INT {}", up.id()));
    assert_eq!(Vec::from_iter(lines), ["app has stopped"]);
    assert!(up.wait().unwrap().success());
    assert_eq!(stack.row("app")["state"], "ended");
    stack.up(&[]);
    assert_eq!(stack.row("app")["state"], "running");
}
