//! Handles the descriptions of views, with one order for each view and no call for each description in the freeze.

use crate::restore::blank::Blank;
use dunlin_process::descriptors::{Common, Description, DescriptionKind, Files, Kit, Recipient, Stowed};
use dunlin_process::error::{During, RestoreError};
use dunlin_sys::holders;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::os::fd::AsFd;

/// Closes the daemon's descriptors of the blank descriptions that a blank has. See [`Stowed`].
pub(super) fn stow(blank: &Blank, common: &mut Common) {
    let (host, files) = (blank.tracee.host, blank.files());
    if !files.has_served() {
        return;
    }
    for entry in holders::table(host).unwrap_or_default() {
        // Outside a view, a memfd holds the place.
        if let Some((fuse, description)) = entry.fuse.zip(files.at(entry.number))
            && let DescriptionKind::Served(served) = &description.kind
            && (served.file.served, served.shared_at) == (Some(fuse.node), None)
            && common.descriptions.remove(&description.key).is_some()
        {
            let (number, handle) = (entry.number, fuse.handle);
            common.stowed.insert(
                description.key,
                Stowed {
                    host,
                    number,
                    handle,
                    position: entry.position,
                },
            );
        }
    }
}

/// Takes back each stowed description that the change of a table from `old` to `new` closes, installs or alters, or that only
/// a message has. The others need only their offsets, which the blank sets.
pub(super) fn unstow_changed(old: &Files, new: &Files, common: &mut Common) -> io::Result<()> {
    if common.stowed.is_empty() {
        return Ok(());
    }
    let rows = |files: &Files| {
        BTreeSet::from_iter(
            files
                .keys()
                .zip(&files.table)
                .map(|(key, it)| (it.number, it.close_on_exec, key)),
        )
    };
    for (.., key) in rows(old).symmetric_difference(&rows(new)) {
        common.unstow(*key)?;
    }
    for (now, number) in new.descriptions.iter().zip(new.numbers()) {
        if !number
            .and_then(|it| old.at(it))
            .is_some_and(|before| can_stay(before, now))
        {
            common.unstow(now.key)?;
        }
    }
    Ok(())
}

fn can_stay(before: &Description, now: &Description) -> bool {
    let kinds = (&before.kind, &now.kind);
    before.flags == now.flags
        && matches!(kinds, (DescriptionKind::Served(before), DescriptionKind::Served(now)) if now.has_file_of(before) && !now.shares_offset)
}

/// Makes the descriptions of views stand for those that other nodes keep.
pub(super) fn bind(all: &[Recipient<'_>], kit: &Kit<'_>) -> Result<(), RestoreError> {
    const STEP: &str = "taking over its open files";
    let mut by_node = BTreeMap::new();
    for process in all {
        let pid = process.tracee.pid;
        for description in &process.files.descriptions {
            let DescriptionKind::Served(served) = &description.kind else {
                continue;
            };
            let why = "a file whose description has no number";
            let opening = served.opening.ok_or(RestoreError::Unsound { pid, why })?;
            let (.., of_node) =
                by_node
                    .entry((served.shared_at, served.file.volume))
                    .or_insert((pid, served, BTreeMap::new()));
            let shared_offset = served.has_shared_offset().then_some(description.position);
            of_node.insert(description.key, (opening, process.rights, shared_offset));
        }
    }
    for (pid, served, descriptions) in by_node.into_values() {
        let root = served.root(&kit.files).during(pid, STEP)?;
        if root.view().is_none() {
            continue;
        }
        let why = "a descriptor of nothing";
        let own = |key: &u64| {
            kit.common
                .descriptions
                .get(key)
                .ok_or(RestoreError::Unsound { pid, why })
        };
        let mut all = Vec::new();
        for (key, (opening, rights, _)) in &descriptions {
            let handle = match kit.common.stowed.get(key) {
                Some(stowed) => stowed.handle,
                None => root.handle_of(own(key)?.as_fd()).during(pid, STEP)?,
            };
            all.push((handle, *opening, *rights));
        }
        root.bind(&all).during(pid, STEP)?;
        for (key, _) in descriptions.iter().filter(|(_, (_, _, offset))| offset.is_some()) {
            root.share_offset(own(key)?.as_fd(), false).during(pid, STEP)?;
        }
    }
    Ok(())
}
