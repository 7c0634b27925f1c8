//! Redis keeps its append-only file on the disk of its first node.

use super::{Apart, OWN};
use crate::support::{JOURNEY, spec_in, until};
use std::path::Path;

#[test]
fn every_acknowledged_write_is_in_the_log_at_home() {
    let it = Apart::new("root-redis");
    let argv =
        Vec::from_iter("redis-server --port 7000 --protected-mode no --appendonly yes --appendfsync always".split(' '));
    let start = || it.lab.node("n1").run_detached_as(spec_in(Path::new(OWN), &argv));
    let inside = it.lab.layout().inside().0.to_string();
    let ask = |words: &str| it.at_home(&format!("redis-cli -h {inside} -p 7000 {words} 2>&1 || true"));
    let pid = start();
    until("it answers", || ask("ping") == "PONG\n");
    for (step, node) in JOURNEY.into_iter().enumerate() {
        let client = it.lab.node("n1").run(&[
            "redis-cli",
            "-h",
            &inside,
            "-p",
            "7000",
            "-r",
            "100",
            "-i",
            "0.002",
            "incr",
            "counter",
        ]);
        it.lab.move_process(pid, node);
        let expected = String::from_iter((1..=100).map(|count| format!("{}\n", step * 100 + count)));
        assert_eq!(client.wait().stdout, expected, "to {node}");
        // A child writes a new file, and the server renames it.
        let said = ask("bgrewriteaof");
        assert!(said.contains("started"), "{said}{}", it.lab.node("n1").logs(pid));
        until("the log is rewritten", || {
            ask("info persistence").contains("aof_rewrite_in_progress:0")
        });
    }
    it.lab.kill(pid, 9);
    it.lab.wait(pid);
    start();
    until("a new server has all writes", || {
        ask("get counter") == format!("{}\n", JOURNEY.len() * 100)
    });
}
