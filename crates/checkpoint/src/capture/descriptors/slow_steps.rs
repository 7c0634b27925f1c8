//! The steps of a plan that can take long. They need no copy of a descriptor, so the process is not halted for them.

use super::Owner;
use dunlin_process::descriptors::Look;
use dunlin_process::descriptors::glimpse::Glimpse;
use dunlin_process::descriptors::met::Met;
use dunlin_process::descriptors::nameless::{Nameless, NamelessFile, add_file, may_be_nameless};
use dunlin_proto::control::Obstacle;
use dunlin_sys::holders;
use dunlin_sys::procfs::ProcDir;
use rustix::fs::{NFS_SUPER_MAGIC, OFlags, statfs};
use std::collections::BTreeMap;
use std::io;
use std::os::fd::OwnedFd;

/// A file without a name whose content is still to be read.
pub(super) struct Unread<'a> {
    pub glimpse: &'a Glimpse,
    pub file: Nameless,
    /// The file with O_PATH, which keeps no lock.
    pub path: OwnedFd,
}

/// Does ahead what the look at a descriptor would wait for.
pub(super) fn anticipate(owner: &Owner<'_>, glimpses: &[Glimpse]) {
    let dir = ProcDir::process(owner.host);
    let mut is_nfs = BTreeMap::new();
    for glimpse in glimpses.iter().filter(|glimpse| glimpse.link.is_absolute()) {
        let link = dir.path(&format!("fd/{}", glimpse.number));
        let Some((device, inode)) = holders::identify(&link) else {
            continue;
        };
        if may_be_nameless(glimpse.link.as_os_str().as_encoded_bytes()) {
            // The first call reads the mappings of all processes that stay.
            let _ = owner.around.maps_outside(device, inode);
        }
        let is_written = OFlags::from_bits_retain(glimpse.info.flags).intersects(OFlags::ACCMODE);
        let ask = || statfs(&link).is_ok_and(|found| found.f_type == NFS_SUPER_MAGIC);
        if is_written && *is_nfs.entry(device).or_insert_with(ask) {
            // NFS writes a file back at the close of each copy. It does so at stat(2), too.
            let _ = std::fs::metadata(&link);
        }
    }
}

/// Adds these files to `files`, with their content.
pub(super) fn read_contents(
    owner: &Owner<'_>,
    unread: Vec<Unread<'_>>,
    files: &mut Vec<NamelessFile>,
    met: &mut Met,
    obstacles: &mut Vec<Obstacle>,
) -> io::Result<()> {
    let dir = ProcDir::process(owner.host);
    for Unread { glimpse, file, path } in unread {
        let look = Look {
            handle: path.into(),
            ..owner.look(&dir, glimpse)
        };
        let added = add_file(&look, file, &[], files, &mut met.nameless)?;
        obstacles.extend(added.err().map(|refusal| *refusal));
    }
    Ok(())
}
