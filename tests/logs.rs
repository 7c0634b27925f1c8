//! The logs of all nodes tell one story: each line about a move has the move's id.

use crate::support::Workshop;
use crate::support::agent::Agent;
use dunlin_lab::{Lab, Options};

/// The id of the move in the last line with these words.
fn move_in(lab: &Lab, node: &str, words: &str) -> String {
    let log = std::fs::read_to_string(lab.layout().daemon_log(node)).expect("a log");
    let line = log.lines().rfind(|line| line.contains(words));
    let line = line.unwrap_or_else(|| panic!("{node} does not say \"{words}\":\n{log}"));
    let id = line.split_once("move{id=").and_then(|(_, rest)| rest.split_once('}'));
    id.unwrap_or_else(|| panic!("a line without the id of the move: {line}"))
        .0
        .to_owned()
}

#[test]
fn both_nodes_name_the_move_in_their_logs() {
    let lab = Lab::up("logs", &Options::default());
    let workshop = Workshop::new("logs");
    let (program, _) = Agent::start(&lab, &workshop, "program");
    let mut seen = Vec::new();
    for (from, to) in [("n1", "n2"), ("n2", "n3")] {
        lab.move_verified(program.pid, to);
        let id = move_in(&lab, from, "a process has left");
        assert_eq!(id, move_in(&lab, to, "a process has arrived"));
        assert!(!seen.contains(&id), "two moves with the id {id}");
        seen.push(id);
    }
    lab.kill(program.pid, 15);
}
