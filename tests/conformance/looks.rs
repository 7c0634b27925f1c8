//! Looking at a program changes nothing: `can-move`, a trial, which is a move that is aborted in its freeze, and a drain's plan.

use super::area::set_up;
use super::journey::{Way, answers, look, start};
use super::program::{CLOSING, of_area};

#[test]
fn a_stream_of_looks_keeps_nothing_open() {
    const ROUNDS: usize = 8;
    let programs = of_area(CLOSING);
    let (lab, workshop) = set_up("looks", &programs);
    let mut running = Vec::from_iter(
        programs
            .iter()
            .map(|program| start(&lab, &workshop, program, Way::Plain)),
    );
    for checked in &mut running {
        checked.says_ok(1).unwrap();
    }
    for round in 0..ROUNDS {
        for checked in &running {
            look(&lab, checked.pid, round).unwrap();
        }
        answers(&lab, &["drain", "n1", "--dry-run"]).unwrap();
    }
    let verdicts = programs.iter().zip(&mut running).map(|(program, checked)| {
        let verdict = checked.catch_up().and_then(|()| checked.says_ok(2));
        Some(format!("{}: {}", program.name, verdict.err()?))
    });
    assert_eq!(Vec::from_iter(verdicts.flatten()), [""; 0]);
}
