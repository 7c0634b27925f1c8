//! `dunlin ps --programs`.

use super::{Dock, has};
use crate::support::commands::{must, rows, start};
use crate::support::until;
use serde_json::json;

#[test]
fn a_run_has_one_row_wherever_its_processes_are() {
    let it = Dock::new("box-listing", "nginx");
    let first = it.start(&["--restart", "always", "-p", "80:80", "-v", "/srv/site:/data"]);
    // The first sleeper loses its parent and its session.
    let job = start(
        &it.lab,
        "n2",
        &["--name", "job"],
        "(setsid sleep 1001 &); sleep 1002 & wait",
    );
    let listed = || rows(&it.lab, &["--node", "n3", "ps", "--programs"]);
    let shape = || {
        let each = listed().into_iter();
        Vec::from_iter(each.map(|it| {
            json!([
                it["pid"],
                it["nodes"],
                it["processes"].as_array().unwrap().len(),
                it["ports"]
            ])
        }))
    };
    let is = |mut wanted: [serde_json::Value; 2]| {
        wanted.sort_by_key(|it| it[0].as_i64());
        until(&format!("{wanted:?}"), || shape() == wanted);
    };
    is([json!([first, ["n1"], 3, ["80/tcp"]]), json!([job, ["n2"], 3, []])]);
    for (command, to) in [("sleep 1001", "n1"), ("sleep 1002", "n3")] {
        let row = it.lab.ps().into_iter().find(|it| it.command == command).unwrap();
        must(&it.lab, &["move", &row.pid.to_string(), to]);
    }
    must(&it.lab, &["move", "box", "n3"]);
    is([
        json!([first, ["n3"], 3, ["80/tcp"]]),
        json!([job, ["n1", "n2", "n3"], 3, []]),
    ]);
    let web = listed().into_iter().find(|it| it["name"] == "box").unwrap();
    let facts = json!([web["image"], web["volumes"], web["restarts"], web["health"]]);
    assert_eq!(facts, json!([it.image, ["/srv/site"], 0, null]));
    let table = must(&it.lab, &["ps", "-p"]);
    assert_eq!(table.lines().count(), 3, "{table}");
    has(table, "/srv/site [box] nginx");
}

#[test]
fn the_sessions_of_a_container_share_its_row() {
    let it = Dock::new("box-sessions", "shell");
    it.start(&["--", "sh", "-c", "setsid sleep 1001 & wait"]);
    until("the child sleeps", || {
        it.lab.ps().iter().any(|it| it.command == "sleep 1001")
    });
    let listed = rows(&it.lab, &["ps", "--programs"]);
    assert_eq!(listed.len(), 1, "{listed:?}");
    assert_eq!(listed[0]["processes"].as_array().unwrap().len(), 2);
}
