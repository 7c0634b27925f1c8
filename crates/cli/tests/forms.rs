//! What is sent between daemons, or kept for the next one, keeps its form until its version is raised.
//!
//! For each kind of record and message, `tests/forms/KIND-VERSION` lists the types that it is made of. The test reads the
//! types from the source and fails if they differ from the list of the present version, or if this build and one of the
//! version before could not read each other. See docs/design/versions.md.
//!
//! After a change: raise the version, then `DUNLIN_WRITE_FORMS=1 cargo test -p dunlin --test forms`. That rewrites
//! only lists that no release has. `tests/released-forms` has the checksums of the others.

use quote::ToTokens;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt::Write as _;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use syn::{Fields, ImplItem, Item, ItemImpl, Lit, Type};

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

/// Records that have more beside them than their own types: the journals of address spaces and of segments.
const BESIDE: [(&str, &str, &str); 2] = [
    ("uffd", "pager/src/journal.rs", "Record"),
    ("segment", "pager/src/segments/journal.rs", "Record"),
];

/// Variants that the last release reads and never writes, so that they may be gone, by kind.
const NEVER_WRITTEN: [(&str, &[&str]); 2] = [
    ("peers", &["enum Purpose.Stream"]),
    (
        "segment",
        &[
            "enum Record.Held",
            "enum Record.Taking",
            "enum Record.Kept",
            "enum Record.NotTaken",
            "enum Record.Forgotten",
            "enum Record.Entry",
        ],
    ),
];

/// Types that have another name in the lists of the last release, with that name first. No name of a type is sent.
const RENAMED: &[(&str, &str)] = &[
    ("GetAhead", "GetPreCopy"),
    ("<Ahead>", "<PreCopied>"),
    ("struct Ahead\n", "struct PreCopied\n"),
    ("GetDrain", "GetPostCopy"),
    ("struct Drain\n", "struct PostCopy\n"),
    ("Inherit: (0 Holding)", "Inherit: (0 SessionState)"),
    ("KeptChildEnd", "ChildEndRecord"),
    ("KeptConsole", "ConsoleRecord"),
    ("KeptDestination", "IncomingRecord"),
    ("KeptExport", "ExportRecord"),
    ("KeptGate", "GateRecord"),
    ("KeptLists", "ListsRecord"),
    ("KeptMaster", "MasterRecord"),
    ("KeptObjects", "ObjectsRecord"),
    ("KeptParcel", "PassedFdsRecord"),
    ("KeptPlaceholder", "PlaceholderRecord"),
    ("KeptProxy", "ProxyRecord"),
    ("KeptQueue", "QueueRecord"),
    ("KeptSegment", "SegmentRecord"),
    ("KeptSocket", "SocketRecord"),
    ("KeptSource", "OutgoingRecord"),
    ("KeptSpace", "SpaceRecord"),
    ("KeptStandIn", "StandInRecord"),
    ("KeptStore", "StoreRecord"),
    ("KeptView", "ViewRecord"),
    ("KeptVolume", "VolumeRecord"),
];

/// The lists of the last release, as sha256sum(1) prints them. The path begins at [`directory`].
const RELEASED: &str = "../released-forms";

/// The name under which a variant with `#[serde(untagged)]` is listed.
const UNTAGGED: &str = "untagged";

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
            wrong.push(format!("the last release stores {name}, and no type reads it"));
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
            Ok(text) if parse(&renamed(&text)) == form => {}
            Ok(_) if is_released => wrong.push(format!(
                "the form of {kind} has changed, and version {version} is released: raise it"
            )),
            Ok(_) => wrong.push(format!("the form of {kind} has changed: write it again (see above)")),
            Err(_) => wrong.push(format!(
                "{kind} has no list for version {version}: write it (see above)"
            )),
        }
        let before = version
            .checked_sub(1)
            .map(|before| directory().join(format!("{kind}-{before}")));
        if let Some(Ok(text)) = before.map(fs::read_to_string) {
            let mut old = parse(&renamed(&text));
            let unwritten = NEVER_WRITTEN
                .iter()
                .find(|(of, _)| *of == kind)
                .map_or(&[][..], |it| it.1);
            for (name, parts) in &mut old {
                parts.retain(|part, _| !unwritten.contains(&format!("{name}.{part}").as_str()));
            }
            wrong.extend(unreadable(&old, &form).into_iter().map(|why| format!("{kind}: {why}")));
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[test]
fn the_lists_of_the_last_release_are_unchanged() {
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
    assert_eq!(same("struct A\n  a: W\nenum W\n  untagged: (0 u32)\n").len(), 0);
    assert_eq!(same("struct A\n  a: W\nenum W\n  Tagged: (0 u32)\n").len(), 1);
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
                Some(now) if wraps(new, &now.is, &old.is) => {}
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

/// Whether `outer` is an enum that writes one of its variants as a bare `inner`.
fn wraps(form: &Form, outer: &str, inner: &str) -> bool {
    let variant = form.get(&format!("enum {outer}")).and_then(|parts| parts.get(UNTAGGED));
    variant.is_some_and(|variant| variant.is == format!("(0 {inner})"))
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

/// A list with the names that its types have today.
fn renamed(text: &str) -> String {
    RENAMED
        .iter()
        .fold(text.to_owned(), |text, (old, new)| text.replace(old, new))
}

fn directory() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/forms")
}

fn crates() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("crates/cli")
}

/// The types of `sys` that can be written. Many kinds contain them, so they have a list of their own.
fn form_of_sys() -> Form {
    let source = Source::below([crates().join("sys")]);
    let mut roots = Vec::new();
    for (path, file) in &source.0 {
        let names = file.items.iter().filter_map(|item| match item {
            Item::Struct(item) => Some(item.ident.to_string()),
            Item::Enum(item) => Some(item.ident.to_string()),
            _ => None,
        });
        let written = names.filter(|name| definition(file, name).is_some());
        roots.extend(written.map(|name| (path.clone(), name)));
    }
    source.form(&roots)
}

/// All files of some crates.
struct Source(BTreeMap<PathBuf, syn::File>);

/// A type in a file.
type Named = (PathBuf, String);

impl Source {
    fn read() -> Source {
        let below = [
            "proto",
            "cluster",
            "files",
            "filesd",
            "pager",
            "nest",
            "process",
            "checkpoint",
        ];
        let daemon = fs::read_dir(crates().join("daemon")).expect("crates/daemon");
        let all = daemon
            .map(|entry| entry.expect("an entry").path())
            .chain(below.map(|name| crates().join(name)));
        Source::below(all)
    }

    fn below(all: impl IntoIterator<Item = PathBuf>) -> Source {
        let mut files = BTreeMap::new();
        let mut queue: VecDeque<PathBuf> = all.into_iter().map(|path| path.join("src")).collect();
        while let Some(path) = queue.pop_front() {
            if path.is_dir() {
                queue.extend(
                    fs::read_dir(&path)
                        .expect("a directory")
                        .map(|entry| entry.expect("an entry").path()),
                );
            } else if path.extension().is_some_and(|kind| kind == "rs") {
                let text = fs::read_to_string(&path).expect("a source file");
                let mut file = syn::parse_file(&text).unwrap_or_else(|e| panic!("{}: {e}", path.display()));
                file.items.iter_mut().for_each(unwrap_table);
                files.insert(path.strip_prefix(crates()).expect("below crates").into(), file);
            }
        }
        Source(files)
    }

    /// Every kind of message and record, with its version and first types.
    fn kinds(&self) -> Vec<(String, u32, Vec<Named>)> {
        let mut kinds: Vec<(String, u32, Vec<Named>)> = Vec::new();
        for (kind, version, roots) in MESSAGES {
            let roots = roots
                .iter()
                .map(|(path, name)| (PathBuf::from(path), (*name).to_owned()));
            kinds.push((kind.into(), version, roots.collect()));
        }
        for (path, file) in &self.0 {
            for item in &file.items {
                if let Some(names) = request(item) {
                    kinds[0].2.extend(names.iter().filter_map(|name| self.find(path, name)));
                }
                if let Item::Impl(item) = item
                    && let Some((kind, version, name)) = record(item)
                {
                    let beside = BESIDE.iter().filter(|(of, _, _)| *of == kind);
                    let beside = beside.map(|(_, path, name)| (PathBuf::from(path), (*name).to_owned()));
                    kinds.push((
                        kind.clone(),
                        version,
                        [(path.clone(), name)].into_iter().chain(beside).collect(),
                    ));
                }
            }
        }
        let names: BTreeSet<&String> = kinds.iter().map(|(kind, _, _)| kind).collect();
        assert!(names.len() == kinds.len() && names.len() > 10, "{names:?}");
        kinds
    }

    /// A type of this name, as a file sees it: its own, else the only one that is written, else that of the module it names.
    fn find(&self, from: &Path, name: &str) -> Option<Named> {
        if self.0.get(from).is_some_and(|file| definition(file, name).is_some()) {
            return Some((from.into(), name.into()));
        }
        let mut found: Vec<&PathBuf> = self
            .0
            .iter()
            .filter(|(_, file)| definition(file, name).is_some())
            .map(|(path, _)| path)
            .collect();
        if found.len() > 1 {
            let uses = self
                .0
                .get(from)
                .map(|file| file.items.iter().filter(|item| matches!(item, Item::Use(_))));
            let uses: String = uses
                .into_iter()
                .flatten()
                .map(|item| item.to_token_stream().to_string())
                .collect();
            let is_named = |path: &PathBuf| {
                let module = path.file_stem().and_then(|stem| stem.to_str()).unwrap_or_default();
                uses.contains(&format!(":: {module} ::"))
            };
            found.retain(|path| is_named(path));
        }
        assert!(
            found.len() < 2,
            "{name} in {} may be any of {found:?}: give one of them another name",
            from.display()
        );
        found.first().map(|path| ((*path).clone(), name.into()))
    }

    /// The types that these are made of.
    fn form(&self, roots: &[Named]) -> Form {
        let (mut form, mut seen) = (Form::new(), BTreeSet::new());
        let mut queue: VecDeque<Named> = roots.iter().cloned().collect();
        while let Some((path, name)) = queue.pop_front() {
            if !seen.insert((path.clone(), name.clone())) {
                continue;
            }
            let (title, parts, named) = definition(&self.0[&path], &name).expect("it was found there");
            assert!(
                form.insert(title, parts).is_none(),
                "two types {name} in one form: give one another name"
            );
            queue.extend(named.iter().filter_map(|name| self.find(&path, name)));
        }
        form
    }
}

/// A macro whose input is an enum declares that enum: the table of the kinds of descriptions.
fn unwrap_table(item: &mut Item) {
    if let Item::Macro(call) = item
        && let Ok(table) = call.mac.parse_body::<syn::ItemEnum>()
    {
        *item = Item::Enum(table);
    }
}

/// Is it an `impl` of this trait?
fn is_of(item: &ItemImpl, name: &str) -> bool {
    let path = item.trait_.as_ref().map(|(_, path, _)| path);
    path.and_then(|path| path.segments.last())
        .is_some_and(|last| last.ident == name)
}

/// Of `request!(NAME, …)` or `impl Request for NAME`: the name, and the types of the reply.
fn request(item: &Item) -> Option<BTreeSet<String>> {
    let mut names = BTreeSet::new();
    match item {
        Item::Macro(call) if call.mac.path.is_ident("request") => names_in(&call.mac.tokens, &mut names),
        Item::Impl(item) if is_of(item, "Request") => {
            names_in(&item.self_ty, &mut names);
            for item in &item.items {
                if let ImplItem::Type(reply) = item {
                    names_in(&reply.ty, &mut names);
                }
            }
        }
        _ => return None,
    }
    Some(names)
}

/// Of `impl Record for NAME`: the kind, the version and the name.
fn record(item: &ItemImpl) -> Option<(String, u32, String)> {
    is_of(item, "Record").then_some(())?;
    let constant = |name: &str| {
        item.items.iter().find_map(|item| match item {
            ImplItem::Const(constant) if constant.ident == name => match &constant.expr {
                syn::Expr::Lit(literal) => Some(literal.lit.clone()),
                // Init knows these kinds too, so they are constants.
                syn::Expr::Path(named) => {
                    let kind = match named.path.segments.last()?.ident.to_string().as_str() {
                        "VIEW_KIND" => dunlin_nest::store::VIEW_KIND,
                        "VOLUME_KIND" => dunlin_nest::store::VOLUME_KIND,
                        _ => return None,
                    };
                    Some(syn::parse_quote!(#kind))
                }
                _ => None,
            },
            _ => None,
        })
    };
    let (Some(Lit::Str(kind)), Some(Lit::Int(version))) = (constant("KIND"), constant("VERSION")) else {
        return None;
    };
    let name = item.self_ty.to_token_stream().to_string();
    Some((kind.value(), version.base10_parse().expect("a version"), name))
}

/// A type's title, its parts, and the names of types in them.
fn definition(file: &syn::File, name: &str) -> Option<(String, Definition, BTreeSet<String>)> {
    let mut named = BTreeSet::new();
    let fields = |fields: &Fields, named: &mut BTreeSet<String>| -> Definition {
        let of = |(index, field): (usize, &syn::Field)| {
            names_in(&field.ty, named);
            let name = field
                .ident
                .as_ref()
                .map_or_else(|| index.to_string(), ToString::to_string);
            let part = Part {
                is: plain(&field.ty),
                may_miss: has_default(field) || plain(&field.ty).starts_with("Option<"),
            };
            (name, part)
        };
        fields.iter().enumerate().map(of).collect()
    };
    let (title, parts) = file.items.iter().find_map(|item| match item {
        Item::Struct(item) if item.ident == name && is_written(file, &item.attrs, name) => {
            Some((format!("struct {name}"), fields(&item.fields, &mut named)))
        }
        Item::Enum(item) if item.ident == name && is_written(file, &item.attrs, name) => {
            let mut parts = Definition::new();
            for variant in &item.variants {
                let inner = fields(&variant.fields, &mut named);
                let inner: Vec<String> = inner
                    .into_iter()
                    .map(|(name, part)| {
                        let is_named = |field: &&syn::Field| field.ident.as_ref().is_some_and(|own| *own == name);
                        match variant.fields.iter().find(is_named).is_some_and(has_default) {
                            true => format!("{name} {} = default", part.is),
                            false => format!("{name} {}", part.is),
                        }
                    })
                    .collect();
                let part = Part {
                    is: format!("({})", inner.join(", ")),
                    may_miss: false,
                };
                let is_untagged = variant.to_token_stream().to_string().contains("serde (untagged)");
                let name = if is_untagged {
                    UNTAGGED.into()
                } else {
                    variant.ident.to_string()
                };
                parts.insert(name, part);
            }
            Some((format!("enum {name}"), parts))
        }
        Item::Type(item) if item.ident == name => {
            names_in(&item.ty, &mut named);
            let part = Part {
                is: plain(&item.ty),
                may_miss: false,
            };
            Some((format!("type {name}"), Definition::from([("=".to_owned(), part)])))
        }
        _ => None,
    })?;
    Some((title, parts, named))
}

fn has_default(field: &syn::Field) -> bool {
    let of_serde = field
        .attrs
        .iter()
        .filter(|attribute| attribute.path().is_ident("serde"));
    of_serde
        .map(|attribute| attribute.to_token_stream().to_string())
        .any(|text| text.contains("default"))
}

/// Can values of this type be written?
fn is_written(file: &syn::File, attributes: &[syn::Attribute], name: &str) -> bool {
    let has_impl = |item: &Item| {
        let Item::Impl(item) = item else { return false };
        let of = item.self_ty.to_token_stream().to_string();
        of == name
            && item
                .trait_
                .as_ref()
                .is_some_and(|(_, path, _)| path.is_ident("Serialize"))
    };
    let derives = |attribute: &syn::Attribute| attribute.to_token_stream().to_string().contains("Serialize");
    attributes.iter().any(derives) || file.items.iter().any(has_impl)
}

/// A type without blanks and the modules that names lie in.
fn plain(of: &Type) -> String {
    let text = of.to_token_stream().to_string().replace(' ', "");
    let mut plain = String::new();
    for part in text.split("::") {
        let module = plain
            .rfind(|c: char| !c.is_alphanumeric() && c != '_')
            .map_or(0, |at| at + 1);
        plain.truncate(module);
        plain.push_str(part);
    }
    plain
}

fn names_in(of: &impl ToTokens, named: &mut BTreeSet<String>) {
    let text = of.to_token_stream().to_string();
    let words = text.split(|c: char| !c.is_alphanumeric() && c != '_');
    named.extend(
        words
            .filter(|word| word.starts_with(char::is_uppercase))
            .map(str::to_owned),
    );
}
