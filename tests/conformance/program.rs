//! Reads the header of a program, which tells what must happen when the program is moved.

use std::path::{Path, PathBuf};

const MAKES_TASKS: [&str; 7] = [
    "fork",
    "clone",
    "spawn",
    "subprocess",
    "multiprocessing",
    "system(",
    "popen",
];

/// The directory with the programs.
pub fn programs() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("conformance/programs")
}

/// The names of all areas, in alphabetical order.
pub fn areas() -> Vec<String> {
    names_in(&programs())
        .into_iter()
        .filter(|name| programs().join(name).is_dir() && name != "__pycache__" && name != CLOSING)
        .collect()
}

/// The directory of the programs that are only looked at. It is no area.
pub const CLOSING: &str = "closing";

/// The programs of an area, in alphabetical order.
pub fn of_area(area: &str) -> Vec<Program> {
    let dir = programs().join(area);
    let sources = names_in(&dir).into_iter().map(|name| dir.join(name));
    let is_program = |path: &PathBuf| path.extension().is_some_and(|e| e == "py" || e == "c");
    sources.filter(is_program).map(|path| Program::read(&path)).collect()
}

fn names_in(dir: &Path) -> Vec<String> {
    let entries = std::fs::read_dir(dir).unwrap_or_else(|e| panic!("{}: {e}", dir.display()));
    let mut names: Vec<String> = entries
        .map(|entry| {
            entry
                .expect("an entry")
                .file_name()
                .into_string()
                .expect("a plain name")
        })
        .collect();
    names.sort();
    names
}

/// What must happen when the program is moved.
#[derive(Debug, Clone, PartialEq)]
pub enum Expectation {
    /// The program moves with its state.
    Moves,
    /// The program moves, but Linux lets nobody set this state.
    StartsAnew,
    /// No program in a nest can have this state. The program checks that on each node.
    Forbidden,
    /// The move is refused before the program is touched, and an obstacle contains this text.
    Refused(String),
}

#[derive(Debug, Clone, PartialEq)]
pub struct Program {
    /// `AREA/NAME.py`.
    pub name: String,
    /// A sentence about the kind of state.
    pub state: String,
    pub expect: Expectation,
    /// It can move only together with its descendants.
    pub only_as_tree: bool,
    /// It can move only without its descendants.
    pub only_alone: bool,
    /// The expectation holds only for a working directory on a shared file system.
    pub only_shared: bool,
    /// It holds only for a working directory on the node's own disk.
    pub only_own: bool,
    /// Its text has a word by which programs make processes.
    pub may_have_children: bool,
    /// Only root can set up this state.
    pub only_root: bool,
    /// What the machine must support. Without it, the program prints `absent` and is skipped.
    pub needs: Option<String>,
    /// A known fault that is not fixed yet.
    pub known: Option<String>,
}

impl Program {
    /// Reads the comment lines at the top of the file. Those before the first empty line describe the state.
    fn read(path: &Path) -> Program {
        let text = std::fs::read_to_string(path).unwrap_or_else(|e| panic!("{}: {e}", path.display()));
        let relative = path.strip_prefix(programs()).expect("a program of the suite");
        Program::parse(relative.to_str().expect("a plain name"), &text)
            .unwrap_or_else(|why| panic!("{}: {why}\nhint: tests/conformance/programs/README.md", path.display()))
    }

    fn parse(name: &str, text: &str) -> Result<Program, String> {
        let marker = if name.ends_with(".py") { "#" } else { "//" };
        let header: Vec<&str> = text
            .lines()
            .map_while(|line| line.strip_prefix(marker))
            .map(str::trim)
            .collect();
        let state: Vec<&str> = header.iter().copied().take_while(|line| !line.is_empty()).collect();
        if state.is_empty() {
            return Err("no header: the first lines say which state this is".into());
        }
        let mut program = Program {
            name: name.into(),
            state: state.join(" "),
            expect: Expectation::Moves,
            only_as_tree: false,
            only_alone: false,
            only_shared: false,
            only_own: false,
            may_have_children: MAKES_TASKS.iter().any(|word| text.contains(word)),
            only_root: false,
            needs: None,
            known: None,
        };
        let mut expected = false;
        for line in &header[state.len()..] {
            let Some((key, value)) = line.split_once(": ") else {
                continue;
            };
            match (key, value) {
                ("expect", "moves") => expected = true,
                ("expect", "starts anew") => (program.expect, expected) = (Expectation::StartsAnew, true),
                ("expect", "forbidden in a nest") => (program.expect, expected) = (Expectation::Forbidden, true),
                ("expect", other) => {
                    let words = other.strip_prefix("refused: ").ok_or(format!("`expect: {other}`"))?;
                    (program.expect, expected) = (Expectation::Refused(words.into()), true);
                }
                ("with", "tree") => program.only_as_tree = true,
                ("with", "nobody") => program.only_alone = true,
                ("with", "shared files") => program.only_shared = true,
                ("with", "own files") => program.only_own = true,
                ("as", "root") => program.only_root = true,
                ("needs", what) => program.needs = Some(what.into()),
                ("known", fault) => program.known = Some(fault.into()),
                ("with" | "as", _) => return Err(format!("`{line}`")),
                _ => {} // a sentence with a colon
            }
        }
        if expected {
            Ok(program)
        } else {
            Err("no line `expect: …`".into())
        }
    }
}

#[test]
fn a_header_says_what_must_happen() {
    let text = "// A lease\n// on a file.\n//\n// More about it.\n// expect: refused: has a lease\n// as: root\nint main(void)";
    let program = Program::parse("files/lease.c", text).unwrap();
    assert_eq!(program.state, "A lease on a file.");
    assert_eq!(program.expect, Expectation::Refused("has a lease".into()));
    assert!(program.only_root && !program.only_as_tree && program.known.is_none());
    assert!(Program::parse("files/lease.c", "// A lease.\nint main(void)").is_err());
}
