//! The commands of the guide and of the README, executed from their pages. `README.md` here tells how.

use dunlin_lab::harness::binary_under_test;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;

fn in_repository(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(path)
}

#[track_caller]
fn follow(page: &str) {
    let status = Command::new(crate::support::outside::PYTHON)
        .arg("-B")
        .arg(in_repository("tests/guide/run.py"))
        .arg(binary_under_test())
        .arg(in_repository(page))
        .status();
    assert!(
        status.expect("Python runs").success(),
        "dunlin does not do what {page} shows"
    );
}

/// Makes a test of each page, and the list of their names.
macro_rules! pages {
    ($($page:ident),*) => {
        const PAGES: &[&str] = &[$(stringify!($page)),*];
        $(
            #[test]
            fn $page() {
                follow(&format!("docs/guide/{}.md", stringify!($page)));
            }
        )*
    };
}

pages! { tour, install, services, containers, storage, stack, batch, maintenance, failures, troubleshooting }

#[test]
fn the_first_example_of_the_readme() {
    follow("README.md");
}

#[test]
fn each_page_with_commands_has_a_test() {
    let entries = std::fs::read_dir(in_repository("docs/guide")).expect("the guide");
    let with_commands: BTreeSet<String> = entries
        .map(|entry| entry.expect("a page").path())
        .filter(|path| std::fs::read_to_string(path).expect("its text").contains("\n\n    "))
        .map(|path| path.file_stem().expect("a name").to_string_lossy().into_owned())
        .collect();
    assert_eq!(
        with_commands,
        BTreeSet::from_iter(PAGES.iter().map(|page| page.to_string()))
    );
}
