//! Gives blanks the descriptors that they lack, and closes those that they have in excess.

use super::{Stage, is_path};
use crate::restore::blank::{Blank, Installed};
use crate::restore::paths::install_path;
use dunlin_process::descriptors::{Files, Kit};
use dunlin_process::error::{During, RestoreError};
use dunlin_process::tracee::install::{Delivery, Wanted};
use dunlin_sys::nr;
use dunlin_sys::script::Script;
use std::collections::{BTreeMap, BTreeSet};

/// What a blank lacks.
struct Lack<'a> {
    blank: &'a mut Blank,
    files: &'a Files,
    /// Its table afterwards.
    installed: Installed,
    /// The numbers of its new descriptors.
    numbers: Vec<i32>,
    /// The places of the descriptions with O_PATH, which it opens itself.
    paths: Vec<usize>,
}

/// Blanks that need no description in common are served at the same time.
pub(super) fn install_changed(
    tables: Vec<(&mut Blank, &Files)>,
    stage: Stage,
    kit: &mut Kit<'_>,
) -> Result<(), RestoreError> {
    let (mut batch, mut lent) = (Vec::new(), BTreeSet::new());
    for (blank, files) in tables {
        let lack = Lack::of(blank, files, stage, kit)?;
        if lack.keys().any(|key| lent.contains(&key)) {
            install(std::mem::take(&mut batch), kit)?;
            lent.clear();
        }
        lent.extend(lack.keys());
        batch.push(lack);
    }
    install(batch, kit)
}

fn install(batch: Vec<Lack<'_>>, kit: &mut Kit<'_>) -> Result<(), RestoreError> {
    let (mut deliveries, mut tables) = (Vec::new(), Vec::new());
    for lack in &batch {
        lack.close_excess()?;
        let tracee = &lack.blank.tracee;
        if !lack.numbers.is_empty() {
            deliveries.push(Delivery {
                thread: &tracee.leader,
                at: tracee.foothold.syscall_at,
                tid: tracee.pid,
                options: tracee.options,
                wanted: lack.borrow_descriptors(kit)?,
            });
            tables.push(&lack.installed);
        }
    }
    if let Some(first) = deliveries.first().map(|delivery| delivery.tid) {
        let returned = kit.installer.install_all(deliveries);
        for (wanted, installed) in returned
            .during(first, "installing descriptors")?
            .into_iter()
            .zip(tables)
        {
            for Wanted { fd, number, .. } in wanted {
                kit.common.descriptions.entry(installed[&number].0).or_insert(fd);
            }
        }
    }
    for lack in batch {
        kit.options = lack.blank.tracee.options;
        lack.blank.installed = lack.installed;
        for place in lack.paths {
            install_path(lack.blank, lack.files, place, kit)?;
        }
    }
    Ok(())
}

fn of_nothing(blank: &Blank) -> RestoreError {
    RestoreError::Unsound {
        pid: blank.tracee.pid,
        why: "a descriptor of nothing",
    }
}

impl<'a> Lack<'a> {
    fn of(blank: &'a mut Blank, files: &'a Files, stage: Stage, kit: &Kit<'_>) -> Result<Lack<'a>, RestoreError> {
        let (mut installed, mut numbers, mut paths) = (Installed::new(), Vec::new(), Vec::new());
        for descriptor in &files.table {
            let description = &files.descriptions[descriptor.description as usize];
            if !stage.has(description) {
                continue;
            }
            let made = match is_path(description) {
                // Such a description is opened for each process anew, whenever its number has changed.
                true => 0,
                false => *kit.common.made.get(&description.key).ok_or_else(|| of_nothing(blank))?,
            };
            let entry = (description.key, made, descriptor.close_on_exec);
            installed.insert(descriptor.number, entry);
            if blank.installed.get(&descriptor.number) == Some(&entry) {
                continue;
            }
            match is_path(description) {
                true => paths.push(descriptor.description as usize),
                false => numbers.push(descriptor.number),
            }
        }
        paths.dedup();
        Ok(Lack {
            blank,
            files,
            installed,
            numbers,
            paths,
        })
    }

    fn keys(&self) -> impl Iterator<Item = u64> {
        self.numbers.iter().map(|number| self.installed[number].0)
    }

    fn close_excess(&self) -> Result<(), RestoreError> {
        let tracee = &self.blank.tracee;
        let mut script = Script::new(&tracee.foothold.arena);
        let present = self.blank.installed.keys();
        for number in present.filter(|number| !self.installed.contains_key(number)) {
            script.attempt("close", nr::CLOSE, &[*number as u64]);
        }
        tracee.run(tracee.host, script, "closing descriptors").map(drop)
    }

    /// The descriptors are borrowed, because closing a copy may wait for a view.
    fn borrow_descriptors(&self, kit: &mut Kit<'_>) -> Result<Vec<Wanted>, RestoreError> {
        let pid = self.blank.tracee.pid;
        let (mut wanted, mut places) = (Vec::<Wanted>::new(), BTreeMap::new());
        for &number in &self.numbers {
            let (key, _, close_on_exec) = self.installed[&number];
            kit.common.unstow(key).during(pid, "dup")?;
            let fd = match wanted.get(*places.entry(key).or_insert(wanted.len())) {
                Some(first) => first.fd.try_clone().during(pid, "dup")?,
                None => kit
                    .common
                    .descriptions
                    .remove(&key)
                    .ok_or_else(|| of_nothing(self.blank))?,
            };
            wanted.push(Wanted {
                fd,
                number,
                close_on_exec,
            });
        }
        Ok(wanted)
    }
}
