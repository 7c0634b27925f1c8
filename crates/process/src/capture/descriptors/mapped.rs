//! Finds the files that a process has mapped and that travel with it, such as memfds. Most have no descriptor any more.

use crate::capture::descriptors::Owner;
use crate::descriptors::Look;
use crate::descriptors::glimpse::Glimpse;
use crate::descriptors::met::Met;
use crate::descriptors::nameless::{Nameless, NamelessFile, add_file, identify, is_denied, with_access};
use crate::files::proc_fd;
use crate::space::Space;
use dunlin_proto::control::Obstacle;
use dunlin_sys::procfs::ProcDir;
use rustix::fs::{Mode, OFlags};
use std::io;
use std::os::fd::AsRawFd;

/// Adds the files that travel with an address space to `files`. `planned` has those of the plan, with their content.
pub(crate) fn add_mapped(
    owner: &Owner<'_>,
    space: &Space,
    planned: &[NamelessFile],
    files: &mut Vec<NamelessFile>,
    met: &mut Met,
    obstacles: &mut Vec<Obstacle>,
) -> io::Result<()> {
    let (dir, own_dir) = (ProcDir::process(owner.host), ProcDir::own());
    for (id, mapping) in space.carried() {
        if files.iter().any(|file| file.id == id) {
            continue;
        }
        let link = dir.path(&mapping.map_or("exe".into(), |it| format!("map_files/{:x}-{:x}", it.start, it.end)));
        let how = OFlags::RDONLY | OFlags::CLOEXEC | OFlags::NOATIME | OFlags::NONBLOCK;
        // Only root may follow this link.
        let path = match rustix::fs::open(link, OFlags::PATH | OFlags::CLOEXEC, Mode::empty()) {
            // The running program has unmapped it.
            Err(rustix::io::Errno::NOENT) if mapping.is_some() => continue,
            path => path?,
        };
        let open = || Ok(rustix::fs::open(proc_fd(&path), how, Mode::empty())?);
        let fd = with_access(owner.around, open, is_denied)?;
        let glimpse = Glimpse::of(&own_dir, fd.as_raw_fd())?.ok_or(io::ErrorKind::NotFound)?;
        let look = Look {
            host: std::process::id() as i32,
            ..owner.look(&own_dir, &glimpse)
        };
        let added = match identify(&look)? {
            // The running program has mapped another file there. The freeze will see the final state.
            Ok(Nameless(now)) if now != id => Ok(()),
            Ok(file) => add_file(&look, file, planned, files, met)?,
            Err(refusal) => Err(refusal),
        };
        obstacles.extend(added.err().map(|refusal| *refusal));
    }
    Ok(())
}
