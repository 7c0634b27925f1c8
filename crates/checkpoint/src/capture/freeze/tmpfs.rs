//! Reads what a frozen sandbox has written to its tmpfs since the plan.

use dunlin_process::descriptors::nameless::Origin;
use dunlin_process::error::CaptureError;
use dunlin_process::files::sandbox::TmpfsChanges;
use dunlin_process::image::ProcessImage;
use dunlin_process::obstacle::obstacle;
use dunlin_process::surroundings::Surroundings;
use dunlin_proto::ids::Pid;
use rustix::fs::FileType;
use std::collections::BTreeSet;
use std::io;

/// `images` are those of all frozen processes. `can_update` tells that the destination takes such changes.
pub fn tmpfs_changes<'i>(
    around: &Surroundings<'_>,
    images: impl Iterator<Item = &'i ProcessImage>,
) -> Result<TmpfsChanges, CaptureError> {
    let Some(sandbox) = around.files.sandbox() else {
        return Ok(TmpfsChanges::default());
    };
    let (mut is_watched, mut used, mut pid) = (false, BTreeSet::new(), Pid(0));
    for image in images {
        let named = image
            .files
            .nameless
            .iter()
            .filter(|it| matches!(it.origin, Origin::Shm(_)));
        used.extend(named.map(|it| it.id));
        pid = image.lineage.pid;
        // A watch would report the update.
        is_watched |= image
            .files
            .file_watches()
            .any(|it| sandbox.tmpfs_of(&it.file).is_some());
        let regular = image
            .held_files()
            .filter(|it| FileType::from_raw_mode(it.mode) == FileType::RegularFile);
        for (device, file) in regular.filter_map(|it| Some((sandbox.tmpfs_of(it)?, it))) {
            let opener = around.opener((device, file.inode), false);
            let other = opener.map_or_else(|| around.maps_outside(device, file.inode), |it| Ok(Some(it)));
            if let Some(other) = other.map_err(|it| CaptureError::Obstacles(vec![it.obstacle(image.lineage.pid)]))? {
                let why = format!("its tmpfs moves, and process {other}, which stays here, uses the file too");
                let hint = "close it in that process, or keep it in a volume";
                let found = obstacle(image.lineage.pid, "file", file.as_path().display(), why, hint);
                return Err(CaptureError::Obstacles(vec![found]));
            }
        }
    }
    let refused = |why: io::Error| {
        let hint = "remove some, or keep them in a volume";
        CaptureError::Obstacles(vec![obstacle(
            pid,
            "file",
            "its files in memory",
            why.to_string(),
            hint,
        )])
    };
    let changes = sandbox
        .tmpfs_changes(&used)
        .map_err(refused)?
        .filter(|it| it.is_empty() || !is_watched);
    changes.ok_or(CaptureError::Changed("the files of a tmpfs have changed"))
}
