//! Collects the command line of one service.

use super::file::Rest;
use crate::text::plain;
use std::fmt::Display;

/// The command line of one service, and what there is to say about it.
#[derive(Debug, Default)]
pub struct Translation {
    /// Without the image.
    pub options: Vec<String>,
    pub command: Vec<String>,
    /// What dunlin cannot do.
    pub refusals: Vec<String>,
    /// What dunlin does otherwise than Compose.
    pub notes: Vec<String>,
    /// The copies that no file has, each with the rest of its `--copy`.
    pub contents: Vec<(Origin, String)>,
}

/// Where the content of a secret or a config comes from.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Origin {
    Text(String),
    Variable(String),
}

impl Translation {
    pub(super) fn add(&mut self, option: &str, value: impl Display) {
        self.options.push(format!("{option}={value}"));
    }

    pub(super) fn add_each(&mut self, option: &str, values: impl IntoIterator<Item = impl Display>) {
        values.into_iter().for_each(|value| self.add(option, value));
    }

    pub(super) fn flag(&mut self, option: &str, is_set: bool) {
        self.options.extend(is_set.then(|| option.into()));
    }

    pub(super) fn refuse(&mut self, key: impl Display, why: impl Display) {
        self.refusals.push(plain(&format!("{key}: {why}")));
    }

    pub(super) fn refuse_rest(&mut self, path: &str, rest: &Rest, ignored: &[&str]) {
        for key in rest.keys(ignored) {
            self.refuse(format!("{path}{key}"), "it is not supported");
        }
    }
}
