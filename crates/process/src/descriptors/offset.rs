//! Finds the descriptions whose offset a process that does not move along uses too. Such a description stays on its node,
//! and is [served](super::served). See docs/design/files.md.

use crate::descriptors::kind::Captured;
use crate::descriptors::{Look, Refusal};
use rustix::fs::OFlags;
use std::io;

/// `None` unless the offset is shared. Only a regular file outside /proc and /sys `can_be_served`.
pub(super) fn capture_if_shared<K>(
    look: &Look<'_>,
    can_be_served: bool,
) -> io::Result<Option<Result<Captured<K>, Refusal>>> {
    let root = look
        .around
        .files
        .file_root()
        .filter(|_| can_be_served && !look.is_path());
    let Some(place) = root.map(|root| root.offset_place(look.handle()?)).transpose()? else {
        return Ok(refuse_if_shared(look)?.map(Err));
    };
    Ok(match refuse_if_shared(look)? {
        Some(refusal) if !place.can_stay || !look.around.may_split() => Some(Err(refusal)),
        None if !place.is_shared => None,
        None if !place.can_stay => {
            let why = "a process on another node has the same open file description, and shares its offset";
            Some(look.refuse(why, "move that process back first")?)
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
        true => "move the tree (--tree), or open the file with O_APPEND",
        false => "move the tree (--tree), or open the file in each process",
    };
    let why = "a process that stays here has the same open file description, and shares its offset";
    Ok(look.refuse_shared::<()>(why, hint)?.err())
}
