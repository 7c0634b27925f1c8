//! Checks the files that a process has mapped or can map, when it returns to the node of its file root. Nobody can recall its
//! pages there, so no other node may map those files for writing.

use super::Blank;
use dunlin_process::error::{During, RestoreError};
use dunlin_process::files::FileRoot;
use dunlin_process::image::Essence;
use dunlin_process::obstacle::{SHARE_BY_VOLUME, obstacle};
use dunlin_process::space::MappingKind;
use dunlin_proto::ids::Slot;
use std::collections::BTreeMap;

const STEP: &str = "recalling a mapped file";

/// The blank must have all its mappings and descriptors, so that a node which asks later finds them.
pub fn take_files_home(blank: &Blank, essence: &Essence, root: &dyn FileRoot, from: Slot) -> Result<(), RestoreError> {
    if root.view().is_some() {
        return Ok(());
    }
    let (pid, space) = (blank.tracee.pid, blank.space());
    let shared = space
        .mappings
        .iter()
        .filter(|it| matches!(it.kind, MappingKind::SharedFile { .. }));
    let files = shared.filter_map(|it| {
        space
            .files
            .get(it.kind.file()? as usize)
            .filter(|it| it.volume.is_none())
    });
    let mut open = Vec::from_iter(blank.files().mappable(root.node()).map(|it| it.1));
    if !open.is_empty() && !root.is_mapped_elsewhere().during(pid, STEP)? {
        open.clear();
    }
    for (number, file) in BTreeMap::from_iter(files.chain(open).filter_map(|file| Some((file.served?, file)))) {
        if essence.used_by_others.contains(&number) || !root.take_home(number, from).during(pid, STEP)? {
            let why =
                "a process on another node uses the mapped file too, which is not possible on the node of the file";
            let refused = obstacle(pid, "file", file.as_path().display(), why, SHARE_BY_VOLUME);
            return Err(RestoreError::Obstacles(vec![refused]));
        }
    }
    Ok(())
}
