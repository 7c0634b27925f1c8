//! Generates `docs/reference/conformance.md` from the headers of the programs.

use super::program::{Expectation, Program, areas, of_area};
use std::fmt::Write;
use std::path::Path;

const INTRODUCTION: &str = "\
# What moves

This page lists the kinds of state that the conformance suite covers, and what a move does with each. A refused program
runs on where it is. For each kind a small program sets the state up, is moved from node to node and home again,
and checks its state all the time.

| result | meaning |
|---|---|
| moves | The state is the same after a move. |
| refused | `can-move` and `move` name an obstacle with these words. |
| starts anew | The program moves, but Linux lets nobody set this state. |
| forbidden in a nest | The call that makes this state fails in a nest, with or without a move. |

The page is made from the programs in `tests/conformance/programs/` by
`DUNLIN_WRITE_PAGE=1 cargo test -p dunlin-tests conformance::the_page`. The tests hold each line true.
";

const LIMITS: &str = "
## Limits

- A kind of state that has no line here is not covered by the suite.
- The suite runs in a lab, whose nodes share one kernel and one CPU. [machines.md](machines.md) tells what unlike machines add.
- Each topic's page ends with the limits of its kinds, and [known-faults.md](../known-faults.md) lists the cases that go wrong.
";

/// Fails if the page does not match the headers. If `DUNLIN_WRITE_PAGE` is set, writes the page first.
pub fn is_up_to_date() {
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/reference/conformance.md");
    let page = page();
    if std::env::var_os("DUNLIN_WRITE_PAGE").is_some() {
        std::fs::write(&file, &page).expect("the page");
    }
    let found = std::fs::read_to_string(&file).unwrap_or_default();
    assert!(
        found == page,
        "docs/reference/conformance.md is out of date\nhint: DUNLIN_WRITE_PAGE=1 cargo test -p dunlin-tests conformance::the_page"
    );
}

fn page() -> String {
    let mut page = INTRODUCTION.to_owned();
    for area in areas() {
        let title = area[..1].to_uppercase() + &area[1..].replace('_', " ");
        write!(page, "\n## {title}\n\n| state | result |\n|---|---|\n").expect("strings grow");
        for program in of_area(&area) {
            writeln!(page, "| {} | {} |", program.state.replace('|', "\\|"), result(&program)).expect("strings grow");
        }
    }
    page + LIMITS
}

fn result(program: &Program) -> String {
    let result = match &program.expect {
        Expectation::Moves if program.only_as_tree => "moves, with `--tree`".to_owned(),
        Expectation::Moves => "moves".to_owned(),
        Expectation::StartsAnew => "starts anew".to_owned(),
        Expectation::Forbidden => "forbidden in a nest".to_owned(),
        Expectation::Refused(words) => format!("refused: “{words}”"),
    };
    let result = match program.only_shared {
        true => format!("{result}, on a shared file system; see [files.md](files.md) for the file root"),
        false if program.only_own => format!("{result}, in the file root"),
        false => result,
    };
    match &program.known {
        Some(fault) => format!("**fault**: {fault} (to be: {result})"),
        None => result,
    }
}
