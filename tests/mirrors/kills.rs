//! A daemon is killed, or its node loses power, at each step of a move with a mirror.

use super::{Ledger, until_paired};
use crate::support::chance::kill_steps;
use crate::support::commands::must;
use crate::support::fuse::kill_in_moves;
use crate::support::until;
use dunlin_proto::ids::Pid;

fn daemon_killed(name: &str, of_source: bool, stride: u64) {
    let ledger = Ledger::start(name);
    let pid = Pid(ledger.process("n3").0);
    kill_in_moves(&ledger.lab, pid, of_source, stride, |_, make_move| {
        make_move();
        ledger.until_it_writes();
        until_paired(&ledger.lab, "n3", |owner, _| {
            ledger.lab.process(pid).is_some_and(|row| row.node == owner)
        });
        ledger.assert_whole("n3");
    });
    ledger.finish("n3");
}

fn power_cut(name: &str, of_source: bool, stride: u64) {
    let ledger = Ledger::start(name);
    let (lab, (first, stride)) = (&ledger.lab, kill_steps(stride));
    for steps in (first..).step_by(stride as usize) {
        let [owner, standby] = until_paired(lab, "n3", |_, _| true);
        let third = ["n1", "n2", "n3"]
            .into_iter()
            .find(|node| *node != owner && *node != standby)
            .unwrap();
        let cut = if of_source { &owner } else { &standby };
        println!("{cut} loses power at step {steps} of a move from {owner} to {standby}");
        lab.signal_daemon(cut, 9);
        lab.start_daemon_with_fuse(cut, steps);
        let daemon = lab.daemon(cut);
        let is_dead = || daemon.is_none_or(|daemon| daemon.is_ending());
        let is_over = std::thread::scope(|scope| {
            let moving = scope.spawn(|| {
                lab.dunlin(&["--node", third, "move", "--leave-files", "ledger", &standby])
                    .status
                    .success()
            });
            until("the step is reached", || is_dead() || moving.is_finished());
            let has_survived = !is_dead();
            must(lab, &["lab", "off", cut]);
            must(lab, &["lab", "on", cut]);
            moving.join().unwrap() && has_survived
        });
        until("all is well", || {
            lab.dunlin(&["--node", third, "status"]).status.success()
        });
        ledger.until_it_writes();
        ledger.assert_whole(third);
        if is_over {
            break;
        }
    }
    ledger.finish("n3");
}

#[test]
fn a_source_killed_at_any_step_loses_no_write() {
    daemon_killed("mirror-source", true, 97);
}

#[test]
fn a_destination_killed_at_any_step_loses_no_write() {
    daemon_killed("mirror-target", false, 59);
}

#[test]
fn a_power_cut_of_the_source_at_any_step_loses_no_confirmed_write() {
    power_cut("mirror-source-off", true, 127);
}

#[test]
fn a_power_cut_of_the_destination_at_any_step_loses_no_confirmed_write() {
    power_cut("mirror-target-off", false, 79);
}
