//! Puts one program to sleep, and wakes it. What can move can sleep.

use super::output::Checked;
use super::program::{Expectation, Program};
use dunlin_lab::Lab;

/// The refusal of any program with such a lock. One of its journeys works in a shared directory, and the other does not.
const SHARED_LOCK: &str = "an exclusive lock on a shared file system";

pub fn sleeps(lab: &Lab, program: &Program, checked: &mut Checked) -> Result<(), String> {
    let pid = checked.pid.to_string();
    // The second sleep is that of a rebuilt process.
    for _ in 0..2 {
        let output = lab.dunlin(&["hibernate", &pid]);
        let said = String::from_utf8_lossy(&output.stderr);
        let is_expected = said.contains(SHARED_LOCK);
        match output.status.code() {
            Some(0) => {}
            Some(4) if is_expected || matches!(program.expect, Expectation::Refused(_)) => break,
            code => return Err(format!("hibernate has ended with {code:?}: {said}")),
        }
        checked.catch_up()?;
        let output = lab.dunlin(&["wake", &pid]);
        if !output.status.success() {
            lab.dunlin(&["stop", &pid]);
            return Err(format!("not woken: {}", String::from_utf8_lossy(&output.stderr)));
        }
        checked.says_ok(3)?;
    }
    checked.catch_up()?;
    checked.says_ok(3)
}
