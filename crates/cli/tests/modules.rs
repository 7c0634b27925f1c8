//! Checks that the modules of a crate form no cycle.
//!
//! The compiler checks the order of the crates, but nothing checks the order inside a crate. This test reads the paths
//! in the source code: imports, and names with a module before them. It does not see method calls, but a module that
//! calls a method usually names the type somewhere.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use syn::visit::{self, Visit};
use syn::{Attribute, Item, ItemMod, ItemUse, UseTree};

/// The path of a module in its crate, without `crate`. The path of the crate's root is empty.
type Module = Vec<String>;

/// For each module, the modules that it names.
type Graph = BTreeMap<Module, BTreeSet<Module>>;

/// For each item that a module imports, its path in that module, and the path from which it is imported.
type Imports = BTreeMap<Vec<String>, Vec<String>>;

#[test]
fn no_module_depends_on_itself() {
    let mut circles = Vec::new();
    for source in sources() {
        for circle in circles_of(&graph_of(&source)) {
            let names: Vec<String> = circle.iter().map(|module| module.join("::")).collect();
            circles.push(format!("{}: {}", source.display(), names.join(", ")));
        }
    }
    assert!(
        circles.is_empty(),
        "modules that depend on each other in a circle:\n{}",
        circles.join("\n")
    );
}

/// All else must reach the drain through `Subsystem`. `Node` and `Policy` would lead to the subsystems by their fields.
#[test]
fn the_drain_names_no_subsystem_but_moves() {
    let (daemon, mut files) = (crates().join("daemon"), BTreeMap::new());
    collect(&daemon.join("node/src"), &mut Vec::new(), &mut files);
    let mut paths = Reader::default();
    for (_, file) in files.iter().filter(|(module, _)| module.starts_with(&["drain".into()])) {
        paths.visit_file(&parse(file));
    }
    let named_crates = paths.0.iter().filter_map(|path| path[0].strip_prefix("dunlin_"));
    let of_daemon = BTreeSet::from_iter(named_crates.filter(|name| daemon.join(name).exists()));
    assert_eq!(of_daemon, BTreeSet::from(["moves", "peers", "tasks"]));
    let mut graph = between_siblings(&graph_of(&daemon.join("node/src")));
    let siblings = graph.remove(&vec!["drain".to_owned()]).expect("the drain");
    assert_eq!(Vec::from_iter(siblings).concat(), ["balance", "forwarding"]);
}

/// A cycle is found. A module and its own children do not count as one.
#[test]
fn circles_are_seen() {
    let module = |path: &str| -> Module { path.split("::").map(str::to_owned).collect() };
    let graph = |arrows: &[(&str, &str)]| {
        let mut graph = Graph::new();
        for (from, to) in arrows {
            graph.entry(module(from)).or_default().insert(module(to));
        }
        graph
    };
    assert_eq!(circles_of(&graph(&[("a", "b"), ("b", "c"), ("c", "a")])).len(), 1);
    assert_eq!(circles_of(&graph(&[("a", "a::b"), ("a::b", "a")])).len(), 0);
    assert_eq!(circles_of(&graph(&[("a", "b"), ("b", "c"), ("a", "c")])).len(), 0);
    let family = [("a", "a::b"), ("a::b", "a::c"), ("a::c", "a")];
    assert_eq!(circles_of(&graph(&family)).len(), 0);
    assert_eq!(
        circles_of(&graph(&[&family[..], &[("a::c", "a::b")]].concat())).len(),
        1
    );
    assert_eq!(circles_of(&graph(&[("a::b", "c"), ("c", "a::d")])).len(), 1);
}

/// A parent that passes an item on does not hide where it comes from.
#[test]
fn imports_of_a_parent_are_followed() {
    let path = |path: &str| -> Module { path.split("::").map(str::to_owned).collect() };
    let modules = ["a", "a::b"].map(path).into();
    let imports = [(path("a::Item"), path("a::b::Item"))].into();
    assert_eq!(
        modules_on(&path("a::Item::new"), &modules, &imports),
        ["a", "a::b"].map(path)
    );
    assert_eq!(modules_on(&path("a::Own"), &modules, &imports), [path("a")]);
}

fn crates() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .parent()
        .expect("crates/cli")
        .into()
}

fn sources() -> Vec<PathBuf> {
    let all = [crates(), crates().join("daemon")].map(|path| fs::read_dir(path).expect("a directory of crates"));
    let all = all
        .into_iter()
        .flatten()
        .map(|entry| entry.expect("an entry").path().join("src"));
    let sources: Vec<PathBuf> = all.filter(|path| path.exists()).collect();
    assert!(sources.len() > 5, "{sources:?}");
    sources
}

/// Finds out which modules of a crate name which others.
fn graph_of(source: &Path) -> Graph {
    let mut files = BTreeMap::new();
    collect(source, &mut Vec::new(), &mut files);
    let modules: BTreeSet<Module> = files.keys().cloned().collect();
    let mut imports = Imports::new();
    let mut named = Vec::new();
    for (module, file) in &files {
        let file = parse(file);
        let (mut all, mut uses) = (Reader::default(), Reader::default());
        all.visit_file(&file);
        for item in &file.items {
            if let Item::Use(item) = item {
                uses.visit_item_use(item);
            }
        }
        for path in uses.resolve(module, &modules) {
            imports.extend(
                path.last()
                    .map(|name| ([&module[..], std::slice::from_ref(name)].concat(), path.clone())),
            );
        }
        named.push((module, all.resolve(module, &modules)));
    }
    let targets = |module: &Module, paths: Vec<Vec<String>>| {
        let all = paths.iter().flat_map(|path| modules_on(path, &modules, &imports));
        all.filter(|found| found != module).collect()
    };
    named
        .into_iter()
        .map(|(module, paths)| (module.clone(), targets(module, paths)))
        .collect()
}

/// The module that a path names. If that has only imported the item, also the module that it comes from, and so on.
fn modules_on(path: &[String], modules: &BTreeSet<Module>, imports: &Imports) -> Vec<Module> {
    let length = (1..=path.len())
        .rev()
        .find(|length| modules.contains(&path[..*length]))
        .unwrap_or(0);
    let mut found = Vec::from_iter((length > 0).then(|| path[..length].to_vec()));
    if let Some(source) = path
        .get(..=length)
        .and_then(|item| imports.get(item).filter(|source| !source.starts_with(item)))
    {
        found.extend(modules_on(&[source, &path[length + 1..]].concat(), modules, imports));
    }
    found
}

fn parse(file: &Path) -> syn::File {
    let text = fs::read_to_string(file).expect("a source file");
    syn::parse_file(&text).unwrap_or_else(|e| panic!("{}: {e}", file.display()))
}

fn collect(directory: &Path, path: &mut Module, files: &mut BTreeMap<Module, PathBuf>) {
    for entry in fs::read_dir(directory).expect("a source directory") {
        let file = entry.expect("an entry").path();
        let name = file
            .file_stem()
            .and_then(|name| name.to_str())
            .unwrap_or_default()
            .to_owned();
        if file.is_dir() {
            path.push(name);
            collect(&file, path, files);
            path.pop();
        } else if file.extension().is_some_and(|kind| kind == "rs") && name != "main" {
            let own = (!matches!(name.as_str(), "lib" | "mod")).then_some(name);
            files.insert(path.iter().cloned().chain(own).collect(), file);
        }
    }
}

/// Collects the paths that a file names, except in its tests.
#[derive(Default)]
struct Reader(Vec<Vec<String>>);

impl Reader {
    /// Those of these paths that stay in the crate, from its root. `module` is where they are written.
    fn resolve(self, module: &Module, modules: &BTreeSet<Module>) -> Vec<Vec<String>> {
        let imported: BTreeMap<String, Vec<String>> = self
            .0
            .iter()
            .filter(|path| matches!(path[0].as_str(), "crate" | "super" | "self"))
            .filter_map(|path| Some((path.last()?.clone(), path.clone())))
            .collect();
        let absolute = |path: &[String]| -> Option<Module> {
            let supers = path.iter().take_while(|part| *part == "super").count();
            let (base, rest) = match path[0].as_str() {
                "crate" => (&module[..0], &path[1..]),
                "self" => (&module[..], &path[1..]),
                "super" => (&module[..module.len().checked_sub(supers)?], &path[supers..]),
                child if modules.contains(&[&module[..], &[child.to_owned()]].concat()) => (&module[..], path),
                _ => return None,
            };
            Some([base, rest].concat())
        };
        let full = |path: &Vec<String>| match imported.get(&path[0]) {
            Some(import) => absolute(&[import, &path[1..]].concat()),
            None => absolute(path),
        };
        self.0.iter().filter_map(full).collect()
    }
}

impl<'a> Visit<'a> for Reader {
    fn visit_item_mod(&mut self, item: &'a ItemMod) {
        if !is_test(&item.attrs) {
            visit::visit_item_mod(self, item);
        }
    }

    fn visit_item_use(&mut self, item: &'a ItemUse) {
        flatten(&item.tree, &mut Vec::new(), &mut self.0);
    }

    fn visit_path(&mut self, path: &'a syn::Path) {
        if path.segments.len() > 1 {
            self.0
                .push(path.segments.iter().map(|part| part.ident.to_string()).collect());
        }
        visit::visit_path(self, path);
    }
}

fn is_test(attributes: &[Attribute]) -> bool {
    attributes.iter().any(|attribute| {
        attribute.path().is_ident("cfg") && attribute.parse_args::<syn::Ident>().is_ok_and(|what| what == "test")
    })
}

/// Splits a `use` declaration into its paths.
fn flatten(tree: &UseTree, before: &mut Vec<String>, into: &mut Vec<Vec<String>>) {
    match tree {
        UseTree::Path(path) => {
            before.push(path.ident.to_string());
            flatten(&path.tree, before, into);
            before.pop();
        }
        UseTree::Group(group) => group.items.iter().for_each(|item| flatten(item, before, into)),
        UseTree::Name(name) if name.ident == "self" => into.push(before.clone()),
        UseTree::Name(name) => into.push([&before[..], &[name.ident.to_string()]].concat()),
        UseTree::Rename(rename) => into.push([&before[..], &[rename.ident.to_string()]].concat()),
        UseTree::Glob(_) => into.push(before.clone()),
    }
}

/// The arrows between siblings. Each module stands for all that are inside it, except for tests.
fn between_siblings(graph: &Graph) -> Graph {
    let mut siblings = Graph::new();
    for (from, all) in graph
        .iter()
        .filter(|(from, _)| !from.iter().any(|name| name == "tests"))
    {
        for to in all {
            if let Some(fork) = from.iter().zip(to).position(|(one, other)| one != other) {
                siblings
                    .entry(from[..=fork].to_vec())
                    .or_default()
                    .insert(to[..=fork].to_vec());
            }
        }
    }
    siblings
}

/// The groups of siblings that depend on each other. A module and its own children may use each other.
fn circles_of(graph: &Graph) -> Vec<BTreeSet<Module>> {
    let graph = between_siblings(graph);
    let reached = |from: &Module| {
        let mut reached = BTreeSet::new();
        let mut queue = vec![from];
        while let Some(module) = queue.pop() {
            for next in graph.get(module).into_iter().flatten() {
                if reached.insert(next.clone()) {
                    queue.push(next);
                }
            }
        }
        reached
    };
    let reach: BTreeMap<&Module, BTreeSet<Module>> = graph.keys().map(|module| (module, reached(module))).collect();
    let mut circles = BTreeSet::new();
    for (module, all) in &reach {
        let circle: BTreeSet<Module> = all
            .iter()
            .filter(|other| reach.get(other).is_some_and(|back| back.contains(*module)))
            .cloned()
            .collect();
        if circle.len() > 1 {
            circles.insert(circle);
        }
    }
    circles.into_iter().collect()
}

/// Cargo does not look for the tests of a crate that has `tests/main.rs`. A file that is not listed there never runs.
#[test]
fn every_file_of_tests_is_a_module() {
    let of_crates = sources()
        .into_iter()
        .map(|source| (source.with_file_name("tests"), source.with_file_name("Cargo.toml")));
    let of_system = (crates().join("../tests"), crates().join("../tests/Cargo.toml"));
    for (tests, manifest) in of_crates.chain([of_system]) {
        let Ok(main) = fs::read_to_string(tests.join("main.rs")) else {
            continue;
        };
        for path in fs::read_dir(&tests).unwrap().map(|entry| entry.unwrap().path()) {
            let name = path.file_stem().unwrap().to_str().unwrap();
            let is_module = path.extension().is_some_and(|suffix| suffix == "rs") || path.join("mod.rs").exists();
            let manifest = fs::read_to_string(&manifest).unwrap();
            assert!(
                !path.join("main.rs").exists() || manifest.contains(&format!("{name}/main.rs")),
                "{} is not in Cargo.toml",
                path.display()
            );
            assert!(
                !is_module || name == "main" || main.contains(&format!("mod {name};")),
                "{} is no module of main.rs",
                path.display()
            );
        }
    }
}
