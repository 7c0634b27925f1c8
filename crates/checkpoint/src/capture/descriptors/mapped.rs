//! Finds the files that a process has mapped and that travel with it, such as memfds. Most have no descriptor any more.

use crate::capture::descriptors::Owner;
use dunlin_process::descriptors::Look;
use dunlin_process::descriptors::glimpse::Glimpse;
use dunlin_process::descriptors::met::Met;
use dunlin_process::descriptors::nameless::{NamelessFile, add_file, identify, is_denied, with_access};
use dunlin_process::files::{self, FileId, proc_fd};
use dunlin_process::space::Space;
use dunlin_proto::control::Obstacle;
use dunlin_sys::procfs::ProcDir;
use rustix::fs::{Mode, OFlags};
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};

/// Opens the files that travel with an address space, with O_PATH. Fails with `NotFound` if a mapping has changed.
pub(crate) fn find_mapped(dir: &ProcDir, space: &Space) -> io::Result<BTreeMap<FileId, OwnedFd>> {
    let mut found = BTreeMap::new();
    for (id, mapping) in space.carried() {
        if let Entry::Vacant(place) = found.entry(id) {
            let link = dir.path(&mapping.map_or("exe".into(), |it| format!("map_files/{:x}-{:x}", it.start, it.end)));
            // Only root may follow this link.
            let file = place.insert(rustix::fs::open(link, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?);
            if files::identify(proc_fd(file)) != Some((id.0, id.1)) {
                return Err(io::ErrorKind::NotFound.into());
            }
        }
    }
    Ok(found)
}

/// Adds the files that travel with an address space, if other processes have shown all of them. Returns whether they have.
pub(super) fn add_known(space: &Space, files: &mut Vec<NamelessFile>, met: &Met) -> bool {
    let all: Option<BTreeMap<_, _>> = space.carried().map(|(id, _)| met.nameless.get_key_value(&id)).collect();
    let Some(mut all) = all else { return false };
    all.retain(|id, _| files.iter().all(|file| file.id != **id));
    files.extend(all.into_values().cloned());
    true
}

/// Adds the files of [`find_mapped`] to `files`. `planned` has those of the plan, with their content.
pub(crate) fn add_mapped(
    owner: &Owner<'_>,
    found: BTreeMap<FileId, OwnedFd>,
    planned: &[NamelessFile],
    files: &mut Vec<NamelessFile>,
    met: &mut Met,
    obstacles: &mut Vec<Obstacle>,
) -> io::Result<()> {
    let own_dir = ProcDir::own();
    for (id, path) in found {
        if files.iter().any(|file| file.id == id) {
            continue;
        }
        if let Some(file) = met.nameless.get(&id) {
            files.push(file.clone());
            continue;
        }
        let how = OFlags::RDONLY | OFlags::CLOEXEC | OFlags::NOATIME | OFlags::NONBLOCK;
        let open = || Ok(rustix::fs::open(proc_fd(&path), how, Mode::empty())?);
        let fd = with_access(owner.around, open, is_denied)?;
        let glimpse = Glimpse::of(&own_dir, fd.as_raw_fd())?.ok_or(io::ErrorKind::NotFound)?;
        let look = Look {
            host: std::process::id() as i32,
            ..owner.look(&own_dir, &glimpse)
        };
        let added = match identify(&look)? {
            Ok(file) => add_file(&look, file, planned, files, &mut met.nameless)?,
            Err(refusal) => Err(refusal),
        };
        obstacles.extend(added.err().map(|refusal| *refusal));
    }
    Ok(())
}
