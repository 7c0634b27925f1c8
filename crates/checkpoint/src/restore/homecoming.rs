//! Checks the files that a process has mapped or can map, when it returns to the node of its file root or of a volume. Nobody can recall its
//! pages there, so no other node may map those files for writing.

use super::Blank;
use dunlin_process::descriptors::DescriptionKind;
use dunlin_process::error::{During, RestoreError};
use dunlin_process::files::FileRoot;
use dunlin_process::image::Essence;
use dunlin_process::obstacle::{SHARE_BY_VOLUME, obstacle};
use dunlin_process::space::MappingKind;
use dunlin_proto::ids::Slot;
use rustix::fs::OFlags;
use std::collections::BTreeMap;

const STEP: &str = "recalling a mapped file";

/// The blank must have all its mappings and descriptors, so that a node which asks later finds them.
pub fn take_files_home(blank: &Blank, essence: &Essence, root: &dyn FileRoot, from: Slot) -> Result<(), RestoreError> {
    let (pid, space) = (blank.tracee.pid, blank.space());
    let shared = space
        .mappings
        .iter()
        .filter(|it| matches!(it.kind, MappingKind::SharedFile { .. }));
    let files = shared.filter_map(|mapping| space.files.get(mapping.kind.file()? as usize));
    let mut open = Vec::from_iter(
        blank
            .files()
            .mappable(root.node())
            .map(|it| it.1)
            .filter(|_| root.view().is_none()),
    );
    let of_volumes = blank
        .files()
        .descriptions
        .iter()
        .filter_map(|description| match &description.kind {
            DescriptionKind::Served(served) if description.flags & OFlags::ACCMODE.bits() == OFlags::RDWR.bits() => {
                served.file.volume.and(Some(&served.file))
            }
            _ => None,
        });
    open.extend(of_volumes);
    if !open.is_empty() && !root.is_mapped_elsewhere().during(pid, STEP)? {
        open.clear();
    }
    for ((volume, number), file) in
        BTreeMap::from_iter(files.chain(open).filter_map(|file| Some((file.numbered()?, file))))
    {
        let of_volume = volume
            .map(|volume| root.of_volume(volume))
            .transpose()
            .during(pid, STEP)?;
        let root = of_volume.as_deref().unwrap_or(root);
        let is_shared = volume.is_none() && essence.used_by_others.contains(&number);
        if root.view().is_none() && (is_shared || !root.take_home(number, from).during(pid, STEP)?) {
            let why =
                "a process on another node uses the mapped file too, which is not possible on the node of the file";
            let refused = obstacle(pid, "file", file.as_path().display(), why, SHARE_BY_VOLUME);
            return Err(RestoreError::Obstacles(vec![refused]));
        }
    }
    Ok(())
}
