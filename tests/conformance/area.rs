//! Runs all programs of an area, several at a time in one lab.

use super::journey::{Extent, Outcome, Way, make};
use super::program::{Program, of_area, programs};
use crate::support::Workshop;
use crate::support::compiler::compile;
use dunlin_lab::up::Files;
use dunlin_lab::{Lab, Options};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Mutex;

/// How many programs run at the same time. Most of the time they only wait.
const AT_ONCE: usize = 6;

/// Moves every program of an area as far as [`Extent`] says, and fails with a list of everything that was wrong.
///
/// If `DUNLIN_CONFORMANCE` is set, only programs whose name contains one of its words are run.
pub fn holds(area: &str) {
    let wanted = std::env::var("DUNLIN_CONFORMANCE").unwrap_or_default();
    let is_wanted = |program: &Program| wanted.split(' ').any(|word| program.name.contains(word));
    let programs: Vec<Program> = of_area(area).into_iter().filter(is_wanted).collect();
    if programs.is_empty() {
        return;
    }
    let (lab, workshop) = set_up(area, &programs);
    let journeys = programs
        .iter()
        .flat_map(|p| Way::ALL.into_iter().filter(|w| w.suits(p)).map(move |w| (p, w)));
    let left = Mutex::new(journeys);
    let results = Mutex::new(Vec::new());
    std::thread::scope(|scope| {
        for _ in 0..AT_ONCE {
            scope.spawn(|| {
                loop {
                    let next = left.lock().expect("nothing panics with it").next();
                    let Some((program, way)) = next else { return };
                    // The harness panics if a daemon does not answer. Only this journey fails then, and the others
                    // continue.
                    let made = catch_unwind(AssertUnwindSafe(|| make(&lab, &workshop, program, way)));
                    let made = made.unwrap_or_else(|panic| Err(words_of(&*panic)));
                    results
                        .lock()
                        .expect("nothing panics with it")
                        .push((program, way, made));
                }
            });
        }
    });
    let results = results.into_inner().expect("nothing panicked with it");
    let failures = failures(&programs, &results);
    assert!(
        failures.is_empty(),
        "{} of {area} failed:\n{}",
        failures.len(),
        failures.join("\n")
    );
}

/// A lab whose nodes share only the workshop, which has these programs.
pub fn set_up(name: &str, programs: &[Program]) -> (Lab, Workshop) {
    let workshop = Workshop::new(&format!("conformance-{name}"));
    build(&workshop, programs);
    let options = Options {
        files: Files::Own(vec![workshop.path("").components().collect()]),
        ..Options::default()
    };
    let lab = Lab::up(&format!("conformance-{name}"), &options);
    (lab, workshop)
}

fn failures(programs: &[Program], results: &[(&Program, Way, Result<Outcome, String>)]) -> Vec<String> {
    let mut failures = Vec::new();
    for program in programs {
        let mut wrong = false;
        let mut tried = false;
        for (_, way, made) in results.iter().filter(|(of, ..)| *of == program) {
            match made {
                Ok(Outcome::Conforms) => tried = true,
                Ok(Outcome::Absent(what)) => println!("NOT RUN, {}: {what}", program.name),
                Err(why) if program.known.is_some() => {
                    wrong = true;
                    println!("known: {} ({way:?}): {why}", program.name);
                }
                Err(why) => failures.push(format!("- {} ({way:?}): {why}", program.name)),
            }
        }
        // A shorter journey need not meet a known fault.
        if program.known.is_some() && tried && !wrong && Extent::asked() == Extent::All {
            failures.push(format!("- {}: all is right: take its line `known:` away", program.name));
        }
    }
    failures
}

/// Copies the programs to a directory that every user can read, and compiles those in C.
fn build(workshop: &Workshop, of: &[Program]) {
    let place = workshop.subdir("programs");
    std::fs::copy(programs().join("state.py"), place.join("state.py")).expect("a copy of state.py");
    for program in of {
        let (source, copy) = (programs().join(&program.name), place.join(&program.name));
        std::fs::create_dir_all(copy.parent().expect("an area")).expect("the area's directory");
        match program.name.strip_suffix(".c") {
            Some(name) => compile(&source, &programs(), &place.join(name)),
            None => drop(std::fs::copy(&source, &copy).expect("a copy of the program")),
        }
    }
}

fn words_of(panic: &(dyn std::any::Any + Send)) -> String {
    let text = panic.downcast_ref::<String>().map(String::as_str);
    text.or_else(|| panic.downcast_ref::<&str>().copied())
        .unwrap_or("a panic without words")
        .to_owned()
}
