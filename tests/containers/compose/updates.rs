//! Updates that fail.

use super::{Dock, Stack, directories, has, said};
use crate::support::commands::must;
use crate::support::until;
use dunlin_lab::{Lab, Options};

const APP: &str = "
services:
  db:
    image: IMAGE
    command: sh -c 'echo version $VERSION; $START; exec sleep 1000'
    stop_signal: SIGKILL
    restart: always
    volumes: [data:/data]
    healthcheck: {test: test -e /tmp/ready, interval: 1s, retries: 2, start_period: 3s}
  app: {IDLE, environment: [VERSION], depends_on: {db: {condition: service_healthy}}}
volumes: {data: }";

#[test]
fn an_update_that_ends_or_stays_unhealthy_is_taken_back() {
    let dock = Dock::new("compose-back", "shell");
    let stack = Stack::new(&dock, "site", APP);
    stack.write(".env", "VERSION=1\nSTART=touch /tmp/ready");
    stack.up(&[]);
    stack.exec("db", "echo row >/data/table");
    let (app, containers) = (stack.row("app")["pid"].clone(), directories(&dock));
    for (start, reason) in [
        ("exit 7", "site-db has exited with 7"),
        ("true", "site-db fails its health check"),
    ] {
        stack.write(".env", &format!("VERSION=2\nSTART={start}"));
        let told = said(&stack.call(&["up", "-d"]), 1);
        for part in [reason, "version 2", "service app: it is left as it was"] {
            has(told.clone(), part);
        }
        until("the old one is healthy", || stack.row("db")["health"] == "healthy");
        assert_eq!(must(&dock.lab, &["logs", "site-db"]), "version 1\n");
        assert_eq!(stack.exec("db", "cat /data/table"), "row\n");
        assert_eq!((&stack.row("app")["pid"], &directories(&dock)), (&app, &containers));
    }
    stack.write(".env", "VERSION=3\nSTART=touch /tmp/ready");
    has(stack.up(&[]), "app is replaced");
    assert_eq!(stack.exec("db", "cat /data/table"), "row\n");
}

#[test]
fn a_plain_service_has_a_health_check_that_guards_its_replacement() {
    let lab = Lab::up("plain-health", &Options::default());
    let run = |mark: &str| {
        let script = "echo $MARK >state; echo I am $MARK; exec sleep 1000";
        let options =
            "run -d --name app --replace --restart always --volume /srv/app --cwd /srv/app --health-interval 1s";
        let check = [
            "--health-cmd",
            "test $MARK = $(cat state) -a $MARK != bad",
            "--health-retries",
            "2",
        ];
        let rest = ["-e", &format!("MARK={mark}"), "--", "sh", "-c", script];
        lab.dunlin(&[&Vec::from_iter(options.split(' '))[..], &check, &rest].concat())
    };
    let is_healthy = || {
        let found: serde_json::Value = serde_json::from_str(&must(&lab, &["--node", "n3", "inspect", "app"])).unwrap();
        found["health"]["state"] == "healthy"
    };
    said(&run("good"), 0);
    until("it is healthy", is_healthy);
    must(&lab, &["drain", "n1"]);
    until("it is healthy on its next node", is_healthy);
    must(&lab, &["drain", "n1", "--undo"]);

    let told = said(&run("bad"), 125);
    has(told.clone(), "app fails its health check");
    has(told, "I am bad");
    until("the old one is healthy", is_healthy);
    assert_eq!(must(&lab, &["logs", "app"]), "I am good\n");
    said(&run("better"), 0);
    assert!(is_healthy());
}

#[test]
fn a_pulled_image_and_a_removed_service_take_effect_at_the_next_up() {
    let dock = Dock::new("compose-pull", "shell");
    let stack = Stack::new(&dock, "site", "services: {app: {IDLE}, old: {IDLE}}");
    stack.up(&[]);
    dock.sh("umoci config --image layout:shell --config.env RELEASE=2");
    said(&stack.call(&["pull"]), 0);
    assert_eq!(stack.exec("app", "echo $RELEASE"), "\n");
    stack.write("compose.yaml", "services: {app: {IDLE}}");
    has(stack.up(&[]), "the file has no service old");
    assert_eq!(stack.exec("app", "echo $RELEASE"), "2\n");
    assert_eq!(stack.row("old")["state"], "running");
    has(stack.up(&["--remove-orphans"]), "old is removed");
    assert_eq!(dock.lab.ps().len(), 1);
}

#[test]
fn any_node_updates_a_stack_beside_its_data() {
    let dock = Dock::new("compose-afar", "shell");
    let text = "services: {app: {IDLE, restart: always, volumes: [data:/data, './conf:/conf:ro']}}\nvolumes: {data: }";
    let stack = Stack::new(&dock, "site", text);
    stack.write("conf", "old ");
    stack.up(&[]);
    stack.exec("app", "echo row >/data/table");
    let file = dock.workshop.path("site/compose.yaml");
    let up = || {
        must(
            &dock.lab,
            &["--node", "n2", "compose", "up", "-d", "-f", file.to_str().unwrap()],
        )
    };
    assert_eq!(up(), "app is up to date\n");
    stack.write("conf", "new ");
    assert_eq!(up(), "app is replaced\n");
    assert_eq!(stack.row("app")["node"], "n1");
    must(&dock.lab, &["lab", "off", "n2"]);
    assert_eq!(stack.exec("app", "cat /conf /data/table"), "new row\n");
}
