//! Gives blanks the descriptors that they lack, and closes those that they have in excess.

use super::{Stage, is_path};
use crate::restore::blank::{Blank, Installed};
use crate::restore::paths::install_path;
use dunlin_process::descriptors::{Files, Kit};
use dunlin_process::error::{During, RestoreError};
use dunlin_process::tracee::install::{Delivery, Wanted};
use dunlin_sys::nr;
use dunlin_sys::script::Script;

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

/// All blanks are served at the same time.
pub(super) fn install_changed(
    tables: Vec<(&mut Blank, &Files)>,
    stage: Stage,
    kit: &mut Kit<'_>,
) -> Result<(), RestoreError> {
    let lacks = tables
        .into_iter()
        .map(|(blank, files)| Lack::of(blank, files, stage, kit));
    let batch = lacks.collect::<Result<Vec<_>, _>>()?;
    let mut deliveries = Vec::new();
    for lack in &batch {
        lack.close_excess()?;
        let tracee = &lack.blank.tracee;
        if !lack.numbers.is_empty() {
            deliveries.push(Delivery {
                thread: &tracee.leader,
                at: tracee.foothold.syscall_at,
                tid: tracee.pid,
                options: tracee.options,
                wanted: lack.wanted(kit)?,
            });
        }
    }
    if let Some(first) = deliveries.first().map(|delivery| delivery.tid) {
        let installed = kit.installer.install_all(deliveries);
        installed.during(first, "installing descriptors")?;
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

    fn close_excess(&self) -> Result<(), RestoreError> {
        let tracee = &self.blank.tracee;
        let mut script = Script::new(&tracee.foothold.arena);
        let present = self.blank.installed.keys();
        for number in present.filter(|number| !self.installed.contains_key(number)) {
            script.attempt("close", nr::CLOSE, &[*number as u64]);
        }
        tracee.run(tracee.host, script, "closing descriptors").map(drop)
    }

    fn wanted(&self, kit: &mut Kit<'_>) -> Result<Vec<Wanted>, RestoreError> {
        let mut wanted = Vec::new();
        for &number in &self.numbers {
            let (key, _, close_on_exec) = self.installed[&number];
            kit.common.unstow(key).during(self.blank.tracee.pid, "dup")?;
            let fd = kit.common.descriptions.get(&key);
            wanted.push(Wanted {
                fd: fd.ok_or_else(|| of_nothing(self.blank))?.clone(),
                number,
                close_on_exec,
            });
        }
        Ok(wanted)
    }
}
