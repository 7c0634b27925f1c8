//! The conformance suite: one small program for each kind of state that a Linux process can have.
//!
//! Each program sets up its state and then checks it all the time, while it moves around a lab and returns home. Its
//! header tells what must happen; `programs/README.md` explains how to write one. An area is a directory of programs
//! and has one test here. `docs/reference/conformance.md` is generated from the headers ([`page`]).

mod area;
mod journey;
mod looks;
mod output;
mod page;
mod program;
mod sleep;

/// Defines one test for each area. The name of the test is the name of the directory.
macro_rules! areas {
    ($($area:ident)*) => {
        const AREAS: &[&str] = &[$(stringify!($area)),*];
        $(
            #[test]
            fn $area() {
                area::holds(stringify!($area));
            }
        )*
    };
}

areas! { blocked credentials events files ipc isolation limits locks memory pipes processes runtimes signals sockets special terminals threads time }

#[test]
fn every_area_has_a_test() {
    assert_eq!(program::areas(), AREAS, "add the new directory to `areas!` in main.rs");
}

#[test]
fn the_page_is_up_to_date() {
    page::is_up_to_date();
}
