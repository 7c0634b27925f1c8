//! Reads a TOML document into a type, and knows the line of each key.
//!
//! The type alone says which keys there are: it refuses an unknown one, and the error points at that key. The key is then
//! taken out and the rest is read again, so that all unknown keys are found.

use dunlin_proto::problem::Problem;
use serde::de::DeserializeOwned;
use std::collections::BTreeMap;
use std::ops::Range;
use toml::Spanned;
use toml::de::{DeTable, DeValue, Deserializer, Error};

/// A key that the type does not have.
pub(super) struct Unknown {
    /// The key with its section, as `limits.memory`.
    pub(super) key: String,
    pub(super) what: String,
    pub(super) hint: String,
}

/// A document without errors of syntax.
pub(super) struct Document<'a> {
    text: &'a str,
    root: Spanned<DeTable<'a>>,
}

impl<'a> Document<'a> {
    pub(super) fn parse(text: &'a str) -> Result<Document<'a>, Problem> {
        let root = DeTable::parse(text).map_err(|error| explain(text, &error))?;
        Ok(Document { text, root })
    }

    /// The line of each key, as `network.inside`, and of each item of a list, as `shared.0`.
    pub(super) fn lines(&self) -> BTreeMap<String, usize> {
        let mut lines = BTreeMap::new();
        walk(self.root.get_ref(), "", &mut |key, at, _| {
            lines.insert(key.to_owned(), line_at(self.text, at));
        });
        lines
    }

    /// The first key whose text has a character that could not be decoded.
    pub(super) fn undecoded(&self) -> Option<String> {
        let mut found = None;
        walk(self.root.get_ref(), "", &mut |key, _, value| {
            if value
                .as_str()
                .is_some_and(|text| text.contains(char::REPLACEMENT_CHARACTER))
            {
                found.get_or_insert_with(|| key.to_owned());
            }
        });
        found
    }

    /// Takes a key outside of all sections out. Returns whether it was there.
    pub(super) fn remove(&mut self, key: &str) -> bool {
        self.root.get_mut().remove(key).is_some()
    }

    /// Reads the value without the unknown keys, and returns those too. `hint_for` advises on a wrong value
    /// outside of all sections.
    pub(super) fn read<T: DeserializeOwned>(
        mut self,
        hint_for: fn(&str) -> Option<String>,
    ) -> (Result<T, Problem>, Vec<Unknown>) {
        let mut unknown = Vec::new();
        loop {
            let error = match T::deserialize(Deserializer::from(self.root.clone())) {
                Ok(value) => return (Ok(value), unknown),
                Err(error) => error,
            };
            // The span alone does not tell: a table without a header, as in `a.b = 1`, has that of its key.
            let span = error.span().filter(|_| error.message().starts_with("unknown field"));
            let Some((key, alone)) = span.and_then(|span| take(self.root.get_mut(), &span)) else {
                let mut keys = self.root.get_ref().iter();
                let wrong = keys.find(|(_, value)| Some(value.span()) == error.span());
                let mut problem = explain(self.text, &error);
                problem.hint = problem.hint.or_else(|| hint_for(wrong?.0.get_ref()));
                return (Err(problem), unknown);
            };
            let on_top = T::deserialize(Deserializer::from(Spanned::new(0..0, alone)));
            let is_misplaced = on_top.err().is_none_or(|other| other.span() != error.span());
            let (_, known) = error.message().split_once(", expected ").unwrap_or_default();
            unknown.push(Unknown {
                what: format!("unknown key `{}`", key.escape_debug()),
                hint: match is_misplaced {
                    true => "move it above the first [section]".into(),
                    false => format!("remove it, or use {known}"),
                },
                key,
            });
        }
    }
}

/// Calls `visit` with the name, the offset and the value of every key and item.
fn walk(table: &DeTable<'_>, section: &str, visit: &mut impl FnMut(&str, usize, &DeValue<'_>)) {
    for (key, value) in table {
        let name = format!("{section}{}", key.get_ref());
        visit(&name, key.span().start, value.get_ref());
        if let Some(inner) = value.get_ref().as_table() {
            walk(inner, &format!("{name}."), visit);
        }
        for (index, item) in value.get_ref().as_array().into_iter().flatten().enumerate() {
            visit(&format!("{name}.{index}"), item.span().start, item.get_ref());
        }
    }
}

/// Takes out the key that stands at `span`. Returns its name, and a table that has only this key.
fn take<'a>(table: &mut DeTable<'a>, span: &Range<usize>) -> Option<(String, DeTable<'a>)> {
    if let Some(key) = table.keys().find(|key| key.span() == *span).cloned() {
        let value = table.remove(&key)?;
        return Some((key.get_ref().to_string(), DeTable::from_iter([(key, value)])));
    }
    table.iter_mut().find_map(|(section, value)| {
        let DeValue::Table(inner) = value.get_mut() else {
            return None;
        };
        take(inner, span).map(|(key, alone)| (format!("{}.{key}", section.get_ref()), alone))
    })
}

fn line_at(text: &str, offset: usize) -> usize {
    1 + text.bytes().take(offset).filter(|byte| *byte == b'\n').count()
}

/// An error in one line, which quotes the line of the document.
fn explain(text: &str, error: &Error) -> Problem {
    /// How many characters of a line are quoted.
    const QUOTED: usize = 80;
    /// The words of serde, and those of the manual.
    const WORDS: [(&str, &str); 8] = [
        (" field `", " key `"),
        ("expected a sequence", "expected a list, as in [\"a\", \"b\"]"),
        ("expected a string", "expected a text in quotes"),
        ("invalid float, expected `nan`", "a text needs quotes"),
        ("expected u16", "expected a number from 0 to 65535, without quotes"),
        ("expected u32", "expected a positive whole number, without quotes"),
        ("expected i32", "expected a whole number, without quotes"),
        ("expected i64", "expected a whole number, without quotes"),
    ];
    let reword = |message: String, (theirs, ours): &(&str, &str)| message.replace(theirs, ours);
    let message = WORDS.iter().fold(error.message().into(), reword);
    // A key that is missing from the whole document has no line.
    let Some(span) = error
        .span()
        .filter(|span| *span != (0..0) || !message.contains(" key `"))
    else {
        return shown(message.chars()).into();
    };
    let line = line_at(text, span.start);
    let quoted = text.lines().nth(line - 1).unwrap_or_default().trim_matches([' ', '\t']);
    let is_undecoded = quoted.contains(char::REPLACEMENT_CHARACTER);
    let hint = is_undecoded.then(|| "this line is not UTF-8 (Latin-1?), so save the file as UTF-8".into());
    let (quoted, message) = (shown(quoted.chars().take(QUOTED)), shown(message.chars()));
    let what = format!("line {line}, `{quoted}`: {message}");
    Problem { what, hint }
}

/// Spells out the characters that are invisible, or that a terminal would obey.
fn shown(text: impl Iterator<Item = char>) -> String {
    let show = |c: char| match c {
        '"' | '\'' | '\\' => c.to_string(),
        _ => c.escape_debug().to_string(),
    };
    text.map(show).collect()
}
