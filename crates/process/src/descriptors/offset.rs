//! Finds the descriptions that stay on their node, and are [served](super::served): those whose offset a process that does
//! not move along uses too, and those with a lease or a lock that no other node could take over. See docs/design/files.md.

use crate::descriptors::kind::Captured;
use crate::descriptors::{Look, Refusal};
use crate::hint::Hint;
use crate::obstacle;
use dunlin_sys::leases;
use dunlin_sys::procfs::fdinfo::LockKind;
use rustix::fs::OFlags;
use std::io;

/// `None` unless the description stays. No file of /proc or /sys `can_be_served`.
pub(super) fn capture_if_shared<K>(
    look: &Look<'_>,
    can_be_served: bool,
) -> io::Result<Option<Result<Captured<K>, Refusal>>> {
    let files = &look.around.files;
    let root = files
        .around(look.handle()?)
        .unwrap_or(files)
        .file_root()
        .filter(|_| can_be_served && !look.is_path());
    let Some(place) = root.map(|root| root.offset_place(look.handle()?)).transpose()? else {
        return Ok(refuse_if_shared(look)?.map(Err));
    };
    Ok(match refuse_if_shared(look)? {
        Some(refusal) if !place.can_stay || !look.around.may_split() => Some(Err(refusal)),
        _ if lease_of(look).is_some() && leases::held(look.handle()?).is_none() => {
            Some(look.not_now("its lease is being broken")?)
        }
        None if place.can_stay && (lease_of(look).is_some() || is_lock_file(look)?) => Some(Ok(Captured::SharedOffset)),
        None if !place.is_shared => None,
        None if !place.can_stay => {
            let why = "a process on another node has the same open file description, and shares its offset";
            // A process that has just come back has left its copy there, and that node's release of it is still under way.
            let refused = look.refuse(why, "move that process back first")?;
            Some(refused.map_err(|refusal| Box::new(obstacle::passing(*refusal))))
        }
        _ => Some(Ok(Captured::SharedOffset)),
    })
}

/// The refusal if a process that stays here shares the offset. A description that only appends has no use for one.
pub(super) fn refuse_if_shared(look: &Look<'_>) -> io::Result<Option<Refusal>> {
    let flags = OFlags::from_bits_retain(look.glimpse.info.flags);
    let only_writes = flags & OFlags::ACCMODE == OFlags::WRONLY;
    let has_offset = !(look.is_path() || only_writes && flags.contains(OFlags::APPEND));
    if !has_offset || !look.around.shares_description(look.handle()?)? {
        return Ok(None);
    }
    let hint = match only_writes {
        true => Hint::TreeOr("move the tree (--tree)", "open the file with O_APPEND"),
        false => Hint::TreeOr("move the tree (--tree)", "open the file in each process"),
    };
    let why = "a process that stays here has the same open file description, and shares its offset";
    Ok(look.refuse_shared::<()>(why, hint)?.err())
}

/// `Some(true)` for a write lease, and `Some(false)` for a read lease.
pub fn lease_of(look: &Look<'_>) -> Option<bool> {
    Some(
        look.glimpse
            .info
            .locks
            .iter()
            .find(|it| it.kind == LockKind::Lease)?
            .write,
    )
}

/// Whether the description has an exclusive lock on a file of a shared file system that is empty, or is written like a PID
/// file. Other content would be in the caches of two nodes if the program opened the file again. It stays only with the file
/// root, which the program needs anyway.
fn is_lock_file(look: &Look<'_>) -> io::Result<bool> {
    const PID_FILE_BYTES: i64 = 256;
    let only_writes = OFlags::from_bits_retain(look.glimpse.info.flags) & OFlags::ACCMODE == OFlags::WRONLY;
    let (locks, files) = (&look.glimpse.info.locks, &look.around.files);
    Ok(locks.iter().any(|it| it.write)
        && locks.iter().all(|it| it.kind != LockKind::Posix)
        && files.follows() == Some(look.around.relays().here())
        && !files.serves(look.handle()?, look.target())?
        && rustix::fs::fstat(look.handle()?)?.st_size <= if only_writes { PID_FILE_BYTES } else { 0 })
}
