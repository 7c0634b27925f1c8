//! Pages that a program has protected against itself. Only a tracer can touch them, see `dunlin_sys::vmcopy`.

use crate::support::agent::Agent;
use crate::support::{Workshop, program};
use dunlin_lab::harness::request;
use dunlin_lab::{Lab, Options};
use dunlin_proto::control::{MoveMode, MoveRequest};

/// An agent with the functions of vault.py.
fn vault(lab: &Lab, workshop: &Workshop) -> Agent {
    let mut agent = Agent::start_detached(lab, workshop, "vault");
    agent.ask(&format!("exec(open({:?}).read())", program("vault.py")));
    agent
}

#[track_caller]
fn moves(lab: &Lab, agent: &Agent, to: &str, mode: MoveMode, verify: bool) {
    let asked = MoveRequest {
        mode,
        verify,
        tree: true,
        ..request(agent.pid, to)
    };
    if let Err(why) = lab.move_as(asked) {
        panic!("{mode:?} to {to}: {why:#?}");
    }
}

const JOURNEY: [(&str, MoveMode, bool); 5] = [
    ("n2", MoveMode::Demand, false),
    ("n3", MoveMode::Hybrid, false),
    ("n1", MoveMode::Precopy, true),
    ("n2", MoveMode::Hybrid, true),
    ("n3", MoveMode::Demand, true),
];

#[test]
fn secrets_of_a_tree_arrive_in_each_mode() {
    let lab = Lab::up("secrets", &Options::with_shared_files());
    let workshop = Workshop::new("secrets");
    let mut parent = vault(&lab, &workshop);
    parent.ask("areas = [Area(32, NONE), Area(1, NONE, is_file=True)]");
    let mut child = parent.fork("child");
    for (to, mode, verify) in JOURNEY {
        moves(&lab, &parent, to, mode, verify);
        for agent in [&mut parent, &mut child] {
            assert_eq!(agent.ask("sum(area.renew() for area in areas)"), "0", "{mode:?}");
        }
    }
}

#[test]
fn pages_that_change_behind_their_protection_are_never_stale() {
    let lab = Lab::up("toggled", &Options::with_shared_files());
    let workshop = Workshop::new("toggled");
    let mut agent = vault(&lab, &workshop);
    agent.ask("renewer = Renewer([Area(2, READ), Area(2, NONE)])");
    for (to, mode, verify) in JOURNEY {
        moves(&lab, &agent, to, mode, verify);
        assert_eq!(agent.ask("renewer.wrong_after_a_round()"), "0", "{mode:?}");
    }
}

#[test]
fn the_next_daemon_serves_the_secrets_that_a_move_has_left() {
    let options = Options {
        rate_bits: Some(200_000_000),
        ..Options::with_shared_files()
    };
    let lab = Lab::up("secrets-left", &options);
    let workshop = Workshop::new("secrets-left");
    let mut agent = vault(&lab, &workshop);
    agent.ask("area = Area(64, NONE, is_random=True)");
    let pid = agent.pid.to_string();
    crate::support::commands::must(&lab, &["move", &pid, "n2", "--mode", "demand", "--wait", "resumed"]);
    lab.signal_daemon("n1", 9);
    lab.start_daemon("n1");
    assert_eq!(agent.ask("area.renew()"), "0");
}
