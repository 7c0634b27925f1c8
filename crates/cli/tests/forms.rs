//! What is sent between daemons, or kept for the next one, keeps its form until its version is raised.
//!
//! For each kind of record and message, `tests/forms/KIND-VERSION` lists the types that it is made of. The test reads the
//! types from the source and fails if they differ from the list of the present version, or if this build and that of an
//! earlier list could not read each other. See docs/design/versions.md.
//!
//! After a change: raise the version, then `DUNLIN_WRITE_FORMS=1 cargo test -p dunlin --test forms`. That rewrites
//! only lists that no release has. `tests/released-forms` has the checksums of the others.

mod written_types;

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use written_types::{Source, form_of_sys};

/// A type: its file below `crates`, and its name.
type Root = (&'static str, &'static str);

/// What is sent, with its version and the types it begins with. Requests between daemons and their replies are found by the
/// trait that they implement, and belong to the first.
const MESSAGES: [(&str, u32, &[Root]); 5] = [
    (
        "peers",
        dunlin_proto::PROTOCOL,
        &[
            ("proto/src/peer.rs", "Hello"),
            ("proto/src/peer.rs", "Welcome"),
            ("proto/src/members.rs", "JoinRequest"),
            ("proto/src/members.rs", "JoinReply"),
            ("daemon/peers/src/requests.rs", "Call"),
            ("daemon/peers/src/requests.rs", "Answer"),
            ("proto/src/relocation.rs", "MoveMsg"),
            ("pager/src/segments/message.rs", "SegmentMsg"),
            ("proto/src/control.rs", "Request"),
            ("proto/src/control.rs", "Reply"),
        ],
    ),
    (
        "moves",
        dunlin_proto::PROTOCOL,
        &[
            ("daemon/moves/src/payload.rs", "Proposal"),
            ("daemon/moves/src/payload.rs", "Prepare"),
            ("daemon/moves/src/payload.rs", "Prepared"),
            ("daemon/moves/src/payload.rs", "ForkGroup"),
            ("process/src/image.rs", "ForkedPart"),
            ("daemon/moves/src/payload.rs", "Frozen"),
            ("daemon/moves/src/payload.rs", "FrozenProcess"),
            ("process/src/descriptors/socket.rs", "FrozenSocket"),
            ("process/src/descriptors/nameless/bulk.rs", "FilePart"),
        ],
    ),
    (
        "init",
        dunlin_nest::wire::VERSION,
        &[
            ("nest/src/wire.rs", "Blueprint"),
            ("nest/src/wire.rs", "Built"),
            ("nest/src/wire.rs", "Request"),
            ("nest/src/wire.rs", "FromInit"),
            ("nest/src/deputy/messages.rs", "ToDeputy"),
            ("nest/src/deputy/messages.rs", "FromDeputy"),
        ],
    ),
    (
        "files",
        dunlin_files::wire::VERSION,
        &[
            ("files/src/wire.rs", "Greeting"),
            ("files/src/wire.rs", "FileRequest"),
            ("files/src/wire.rs", "FileAnswer"),
            ("files/src/wire.rs", "Changes"),
            ("files/src/control.rs", "Order"),
            ("files/src/control.rs", "Fulfilled"),
            ("files/src/control.rs", "Wish"),
            ("files/src/control.rs", "SocketCall"),
            ("files/src/control.rs", "SocketVerdict"),
            ("filesd/src/volumes/steps.rs", "CopyStep"),
            ("filesd/src/volumes/steps.rs", "Receipt"),
        ],
    ),
    (
        "shm",
        dunlin_files::shm::wire::VERSION,
        &[
            ("files/src/shm/wire.rs", "ShmRequest"),
            ("files/src/shm/wire.rs", "ShmAnswer"),
            ("files/src/shm/wire.rs", "Label"),
        ],
    ),
];

/// Records that have more beside them than their own types: checkpoints, and the journals of address spaces and of segments.
const BESIDE: [(&str, &str, &str); 13] = [
    ("restore-point", "daemon/moves/src/checkpoints/trees.rs", "StoredTree"),
    ("checkpoint", "daemon/moves/src/checkpoints/objects.rs", "Belongings"),
    ("checkpoint", "process/src/image.rs", "Lineage"),
    ("checkpoint", "daemon/moves/src/checkpoints.rs", "Contents"),
    ("checkpoint", "daemon/moves/src/payload.rs", "Prepare"),
    ("checkpoint", "daemon/moves/src/payload.rs", "Prepared"),
    ("checkpoint", "daemon/moves/src/payload.rs", "Frozen"),
    ("checkpoint", "daemon/moves/src/payload.rs", "FrozenProcess"),
    ("checkpoint", "process/src/image.rs", "Plan"),
    ("checkpoint", "process/src/descriptors/socket.rs", "FrozenSocket"),
    ("checkpoint", "process/src/descriptors/nameless/bulk.rs", "FilePart"),
    ("uffd", "pager/src/journal.rs", "Record"),
    ("segment", "pager/src/segments/journal.rs", "Record"),
];

/// The lists that releases have fixed, as sha256sum(1) prints them. The path begins at [`directory`].
const RELEASED: &str = "../released-forms";

/// A type that is written: its name and its parts, each with its type, and whether it may be missing.
type Definition = BTreeMap<String, Part>;

#[derive(Debug, Clone, PartialEq, Eq)]
struct Part {
    is: String,
    may_miss: bool,
}

/// The types of one kind, by name.
type Form = BTreeMap<String, Definition>;

#[test]
fn a_form_changes_only_with_its_version() {
    let source = Source::read();
    let writes = std::env::var_os("DUNLIN_WRITE_FORMS").is_some();
    let released = fs::read_to_string(directory().join(RELEASED)).expect("the released forms");
    let mut wrong = Vec::new();
    let each = source.kinds().into_iter();
    let mut kinds = Vec::from_iter(each.map(|(kind, version, roots)| (kind, version, source.form(&roots))));
    kinds.push(("sys".into(), dunlin_proto::PROTOCOL, form_of_sys()));
    for list in released.lines().filter_map(|line| line.split(' ').next_back()) {
        let (name, _) = list.rsplit_once('-').expect("KIND-VERSION");
        if kinds.iter().all(|(kind, ..)| kind != name) {
            wrong.push(format!("a release stores {name}, and no type reads it"));
        }
    }
    for (kind, version, form) in kinds {
        let path = directory().join(format!("{kind}-{version}"));
        let is_released = released
            .lines()
            .any(|line| line.ends_with(&format!(" {kind}-{version}")));
        if writes && !is_released {
            fs::write(&path, print(&form)).expect("writing a form");
        }
        match fs::read_to_string(&path) {
            Ok(text) if parse(&text) == form => {}
            Ok(_) if is_released => wrong.push(format!(
                "the form of {kind} has changed, and version {version} is released: raise it"
            )),
            Ok(_) => wrong.push(format!("the form of {kind} has changed: write it again (see above)")),
            Err(_) => wrong.push(format!(
                "{kind} has no list for version {version}: write it (see above)"
            )),
        }
        for before in 1..version {
            if let Ok(text) = fs::read_to_string(directory().join(format!("{kind}-{before}"))) {
                let reasons = unreadable(&parse(&text), &form);
                wrong.extend(reasons.iter().map(|why| format!("{kind}-{before}: {why}")));
            }
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[test]
fn the_released_lists_are_unchanged() {
    let mut check = Command::new("sha256sum");
    check.args(["--check", "--strict", "--quiet", RELEASED]);
    let output = check.current_dir(directory()).output().expect("sha256sum");
    assert!(
        output.status.success(),
        "{}hint: restore these lists with git, and raise their versions",
        String::from_utf8_lossy(&output.stdout)
    );
}

#[test]
fn a_change_that_the_other_version_cannot_read_is_named() {
    let old = "struct A\n  a: u32\n  b: u32 ?\nenum E\n  X: ()\n";
    let same = |new: &str| unreadable(&parse(old), &parse(new));
    assert_eq!(same(old), [] as [&str; 0]);
    // Both may be missing where they are read.
    assert_eq!(
        same("struct A\n  a: u32\n  c: u32 ?\nenum E\n  X: ()\n  Y: ()\n"),
        [] as [&str; 0]
    );
    assert_eq!(
        same("struct A\n  a: u32\n  b: u32 ?\n  c: u8\nenum E\n  X: ()\n").len(),
        1
    );
    let variant = |new: &str| {
        unreadable(
            &parse("enum E\n  X: (a u8)\n"),
            &parse(&format!("enum E\n  X: {new}\n")),
        )
    };
    assert_eq!(variant("(a u8, b u8 = default)").len(), 0);
    assert_eq!(variant("(a u8, b u8)").len() + variant("(b u8 = default)").len(), 2);
    assert_eq!(same("struct A\n  b: u32 ?\nenum E\n  X: ()\n").len(), 1);
    assert_eq!(same("struct A\n  a: u64\n  b: u32 ?\nenum E\n  Z: ()\n").len(), 2);
}

/// What of two versions of a form keeps one from reading what the other writes.
fn unreadable(old: &Form, new: &Form) -> Vec<String> {
    let mut wrong = Vec::new();
    for (name, before) in old {
        let Some(now) = new.get(name) else { continue };
        for (part, old) in before {
            match now.get(part) {
                Some(now) if name.starts_with("enum ") && extends(&now.is, &old.is) => {}
                Some(new) if new.is != old.is => wrong.push(format!("{name}.{part} was {}, and is {}", old.is, new.is)),
                Some(_) => {}
                None if old.may_miss => {}
                None => wrong.push(format!("{name}.{part} is gone, and the version before needs it")),
            }
        }
        let is_enum = name.starts_with("enum ");
        let added = now
            .iter()
            .filter(|(part, new)| !before.contains_key(*part) && !new.may_miss && !is_enum);
        wrong.extend(added.map(|(part, _)| format!("{name}.{part} is new: it needs #[serde(default)]")));
    }
    wrong
}

/// Whether a variant has the fields that it had, and beyond them only such with a default.
fn extends(now: &str, before: &str) -> bool {
    /// Each field, and whether it has a default.
    fn fields(variant: &str) -> BTreeMap<&str, bool> {
        let each = variant[1..variant.len() - 1].split(", ");
        each.map(|field| (field.trim_end_matches(" = default"), field.ends_with(" = default")))
            .collect()
    }
    let (now, before) = (fields(now), fields(before));
    before.keys().all(|field| now.contains_key(field))
        && now
            .iter()
            .all(|(field, has_default)| *has_default || before.contains_key(field))
}

/// One line for a type, and one for each part: `name: type`, with a question mark if it may be missing.
fn print(form: &Form) -> String {
    let mut text = String::new();
    for (name, parts) in form {
        writeln!(text, "{name}").expect("strings grow");
        for (part, Part { is, may_miss }) in parts {
            let mark = if *may_miss { " ?" } else { "" };
            writeln!(text, "  {part}: {is}{mark}").expect("strings grow");
        }
    }
    text
}

fn parse(text: &str) -> Form {
    let mut form = Form::new();
    let mut name = "";
    for line in text.lines() {
        match line.strip_prefix("  ").and_then(|part| part.split_once(": ")) {
            Some((part, is)) => {
                let (is, may_miss) = is.strip_suffix(" ?").map_or((is, false), |is| (is, true));
                let part = (
                    part.to_owned(),
                    Part {
                        is: is.into(),
                        may_miss,
                    },
                );
                form.entry(name.into()).or_default().extend([part]);
            }
            None => {
                name = line;
                form.entry(name.into()).or_default();
            }
        }
    }
    form
}

fn directory() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/forms")
}
