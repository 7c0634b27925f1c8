//! What users have said about their runs: a name, and where the program may be.
//!
//! The home of a program keeps its labels, with init, until the program ends.

use super::Directory;
use crate::failure::{failure, nest_failure};
use crate::peers::{Services, request};
use dunlin_nest::Record;
use dunlin_proto::control::{Failure, FailureKind, Labels};
use dunlin_proto::ids::Pid;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;

/// The longest name. Init keeps all of them in memory.
const MAX_WORD_BYTES: usize = 64;

/// The labels of one program, as init keeps them.
#[derive(Debug, Clone, Serialize, Deserialize)]
struct Labelled {
    pid: Pid,
    labels: Labels,
}

impl Record for Labelled {
    const KIND: &'static str = "labels";
    const VERSION: u16 = 1;
}

/// Asks a node for the labels of all programs whose home it is.
#[derive(Debug, Serialize, Deserialize)]
struct GetLabels;

request!(GetLabels, "labels", Vec<(Pid, Labels)>);

impl Directory {
    pub(super) fn serve_labels(self: &Arc<Self>, services: &mut Services) {
        services.add(self, |directory, _, GetLabels| {
            directory.labels_here().map_err(nest_failure)
        });
    }

    /// Remembers the labels of a program that was started here.
    pub fn label(&self, pid: Pid, labels: &Labels) -> io::Result<()> {
        if *labels == Labels::default() {
            return Ok(());
        }
        let labelled = Labelled {
            pid,
            labels: labels.clone(),
        };
        self.nest.shelf::<Labelled>().keep(pid, &labelled, &[])
    }

    /// Forgets the labels of a program that has ended.
    pub fn unlabel(&self, pid: Pid) {
        if let Err(error) = self.nest.shelf::<Labelled>().forget_soon(pid) {
            tracing::warn!(%pid, %error, "the labels of a program that has ended are not forgotten");
        }
    }

    fn labels_here(&self) -> io::Result<Vec<(Pid, Labels)>> {
        let all = self.nest.shelf::<Labelled>().all()?;
        let labelled = all.into_iter().map(|entry| (entry.record.pid, entry.record.labels));
        Ok(labelled.collect())
    }

    /// The labels of all programs of the cluster, as far as their homes answer.
    pub fn labels(&self) -> io::Result<BTreeMap<Pid, Labels>> {
        let (others, _) = self.peers.survey(&GetLabels);
        Ok(others.into_iter().flatten().chain(self.labels_here()?).collect())
    }

    /// Checks the labels of a new program: that init can keep them, and that no other program of the cluster has the name.
    pub fn accept(&self, wanted: &Labels) -> Result<(), Failure> {
        for word in [&wanted.name, &wanted.apart].into_iter().flatten() {
            let is_plain = |c: char| c.is_alphanumeric() || "-_.".contains(c);
            if !word.starts_with(char::is_alphabetic) || !word.chars().all(is_plain) || word.len() > MAX_WORD_BYTES {
                return Err(failure(
                    FailureKind::Invalid,
                    format!("{word:?} cannot be the name of a program or a group"),
                    Some("a name begins with a letter; letters, digits, -, _ and . follow, at most 64 bytes in all"),
                ));
            }
        }
        let Some(name) = &wanted.name else { return Ok(()) };
        let labels = self.labels().map_err(nest_failure)?;
        match labels.iter().find(|(_, labels)| labels.name.as_ref() == Some(name)) {
            None => Ok(()),
            Some((pid, _)) => Err(failure(
                FailureKind::Invalid,
                format!("process {pid} is called {name} already"),
                Some("choose another name, or end that program first"),
            )),
        }
    }

    /// The names of the nodes that have programs of a group.
    pub fn nodes_of_group(&self, group: &str) -> io::Result<BTreeSet<String>> {
        let labels = self.labels()?;
        let is_of_group = |pid: &Pid| {
            labels
                .get(pid)
                .is_some_and(|labels| labels.apart.as_deref() == Some(group))
        };
        let (rows, _) = self.gather_rows(false)?;
        let members = rows.into_values().filter(|row| is_of_group(&row.pid));
        Ok(members.map(|row| row.node).collect())
    }
}
