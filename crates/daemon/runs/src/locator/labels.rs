//! What users have said about their runs: a name, and where the program may be.
//!
//! The [catalog](crate::catalog) has them at a program's home, and on the node where it runs.

use super::Locator;
use dunlin_peers::failure::failure;
use dunlin_peers::{RequestHandlers, request};
use dunlin_proto::control::{Failure, FailureKind, Labels};
use dunlin_proto::ids::Pid;
use dunlin_proto::tags::RunTag;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;

/// The longest name.
const MAX_WORD_BYTES: usize = 64;

/// Asks a node for the labels of the programs that run there, or whose home it is.
#[derive(Debug, Serialize, Deserialize)]
struct GetLabels;

request!(GetLabels, "labels", Vec<(Pid, Labels)>);

/// Fails unless these can be the name of a program and of its group.
pub fn check_words(wanted: &Labels) -> Result<(), Failure> {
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
    Ok(())
}

impl Locator {
    pub(super) fn serve_labels(self: &Arc<Self>, handlers: &mut RequestHandlers) {
        handlers.add(self, |locator, _, GetLabels| Ok(locator.catalog.labels()));
    }

    /// Gives rows to the restored runs that have none, because the last daemon died just then.
    pub fn adopt_runs(&self, first_processes: &[Pid]) -> io::Result<()> {
        let runs = first_processes
            .iter()
            .filter_map(|pid| Some((*pid, self.runs.of(*pid)?)));
        for (pid, run) in runs.filter(|(_, run)| self.catalog.get(run.id()).is_none()) {
            self.tasks.nest.tag_run(pid, RunTag::Run(run.id()))?;
            let name = self.tasks.proc.program(pid)?.map(|program| program.name.into_bytes());
            self.catalog.add(
                &self.catalog.new_row(&run, pid, name.as_slice(), Labels::default()),
                true,
            );
        }
        Ok(())
    }

    /// The labels of all programs of the cluster, as far as the nodes answer.
    pub fn labels(&self) -> BTreeMap<Pid, Labels> {
        self.survey_labels().0
    }

    fn survey_labels(&self) -> (BTreeMap<Pid, Labels>, Vec<String>) {
        let (others, silent) = self.tasks.peers.survey(&GetLabels);
        (
            others.into_iter().flatten().chain(self.catalog.labels()).collect(),
            silent,
        )
    }

    /// The names of programs and services.
    pub fn names(&self) -> BTreeSet<String> {
        let register = &self.tasks.peers.members.table().register;
        self.labels()
            .into_values()
            .filter_map(|labels| labels.name)
            .chain(register.services.keys().chain(register.names.keys()).cloned())
            .collect()
    }

    /// Checks the labels of a new program: that they are names, and that no other program of the cluster has the name.
    /// Returns the nodes that have not answered.
    pub fn accept(&self, wanted: &Labels) -> Result<Vec<String>, Failure> {
        check_words(wanted)?;
        let Some(name) = &wanted.name else {
            return Ok(Vec::new());
        };
        if self.tasks.peers.members.table().register.services.contains_key(name) {
            let hint = format!("choose another name, or give `dunlin stop {name}` first");
            return Err(failure(
                FailureKind::Invalid,
                format!("a service is called {name} already"),
                Some(&hint),
            ));
        }
        let (labels, silent) = self.survey_labels();
        match labels.iter().find(|(_, labels)| labels.name.as_ref() == Some(name)) {
            None => Ok(silent),
            Some((pid, _)) => Err(failure(
                FailureKind::Invalid,
                format!("process {pid} is called {name} already"),
                Some("choose another name, or end that program first"),
            )),
        }
    }

    /// The names of the nodes that have programs of a group.
    pub fn nodes_of_group(&self, group: &str) -> io::Result<BTreeSet<String>> {
        let labels = self.labels();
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
