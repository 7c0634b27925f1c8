//! Reads from the source which types each kind of record and message is made of.

use super::{BESIDE, Definition, Form, MESSAGES, Part};
use quote::ToTokens;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fs;
use std::path::{Path, PathBuf};
use syn::{Fields, ImplItem, Item, ItemImpl, Lit, Type};

fn crates() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("crates/cli")
}

/// The types of `sys` that can be written. Many kinds contain them, so they have a list of their own.
pub(super) fn form_of_sys() -> Form {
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
pub(super) struct Source(BTreeMap<PathBuf, syn::File>);

/// A type in a file.
type Named = (PathBuf, String);

impl Source {
    pub(super) fn read() -> Source {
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
    pub(super) fn kinds(&self) -> Vec<(String, u32, Vec<Named>)> {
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
    pub(super) fn form(&self, roots: &[Named]) -> Form {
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
    let path = item.trait_.as_ref().map(|(path, _)| path);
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
                parts.insert(variant.ident.to_string(), part);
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
        of == name && item.trait_.as_ref().is_some_and(|(path, _)| path.is_ident("Serialize"))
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
