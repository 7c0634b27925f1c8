//! Turns the answers of the server into replies to the kernel.

use super::View;
use super::ledger::{LIMIT, Ledger};
use dunlin_files::wire::{EntryName, FileAnswer, FileTime, NewTime, NodeAttributes, ROOT};
use dunlin_sys::rights::Rights;
use fuser::{
    FileAttr, FileHandle, FileType, Generation, INodeNo, ReplyAttr, ReplyCreate, ReplyData, ReplyDirectory, ReplyEmpty,
    ReplyEntry, ReplyStatfs, ReplyXattr, TimeOrNow,
};
use rustix::io::{Errno, Result};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::time::{Duration, SystemTime};

/// How long the kernel keeps a pinned name.
pub(super) const FOR_EVER: Duration = Duration::from_secs(u32::MAX as u64);

/// The error of a call that has failed, or has the wrong kind of answer.
pub(super) fn error(result: Result<FileAnswer>) -> fuser::Errno {
    fuser::Errno::from_i32(result.err().unwrap_or(Errno::IO).raw_os_error())
}

pub(super) fn empty(reply: ReplyEmpty) -> impl FnOnce(&View, Result<FileAnswer>) {
    move |_, result| match result {
        Ok(_) => reply.ok(),
        failed => reply.error(error(failed)),
    }
}

pub(super) fn data(reply: ReplyData) -> impl FnOnce(&View, Result<FileAnswer>) {
    move |_, result| match result {
        Ok(FileAnswer::Bytes(bytes)) => reply.data(&bytes),
        other => reply.error(error(other)),
    }
}

/// `at` is the name, if the server may grant it, with the count of renames before the call.
pub(super) fn entry(
    device: usize,
    at: Option<(EntryName, u64)>,
    reply: ReplyEntry,
) -> impl FnOnce(&View, Result<FileAnswer>) {
    move |view, result| {
        let (found, grant) = match result {
            Ok(FileAnswer::Node(found)) => (Some(found), found.grant),
            Ok(FileAnswer::Missing(grant)) => (None, Some(grant)),
            other => return reply.error(error(other)),
        };
        view.want_caches();
        found.inspect(|it| view.count_lookup(it));
        found.inspect(|it| view.caches.devices().note(it.node, device));
        let mut ledger = view.caches.ledger();
        let at = at.filter(|(_, renames)| *renames == ledger.renames && ledger.accept(grant).is_some_and(|it| it.name));
        let lasts = found.map(|it| view.note(&mut ledger, &it)).unwrap_or_default();
        let name_lasts = at.map_or(Duration::ZERO, |(at, _)| {
            ledger.add_name(at.parent, &at.name);
            LIMIT
        });
        // The node 0 stands for a missing name.
        let found = found.unwrap_or_default();
        reply.entry_with_ttls(&lasts, &name_lasts, &attr(&found), Generation(found.generation));
    }
}

/// For a read through a handle whose lease is gone. The kernel drops its pages when it sees another modification time.
/// fstat(2) does not get this reply, and the kernel does not keep it.
pub(super) fn renewed(handle: u64, reply: ReplyAttr) -> impl FnOnce(&View, Result<FileAnswer>) {
    move |view, result| {
        let Ok(FileAnswer::Node(mut found)) = result else {
            return reply.error(error(result));
        };
        view.want_caches();
        let mut ledger = view.caches.ledger();
        let version = ledger.accept_content(found.node, found.grant);
        if version.is_some_and(|version| ledger.lease(found.node, handle, version)) {
            return reply.attr(&view.note(&mut ledger, &found), &attr(&found));
        }
        let mut state = view.state();
        state.false_times = (state.false_times + 1) % 999_999_999;
        found.times[1].1 = (found.times[1].1 % 1_000_000_000 + state.false_times + 1) % 1_000_000_000;
        reply.attr(&Duration::ZERO, &attr(&found));
    }
}

/// A pinned directory keeps its last attributes while its node is dead, so that the mounts below it can be reached.
pub(super) fn attributes(node: u64, reply: ReplyAttr) -> impl FnOnce(&View, Result<FileAnswer>) {
    move |view, result| {
        if let (ROOT, Ok(FileAnswer::Node(root))) = (node, &result) {
            // The next request tries again.
            let _ = view.check_pins(root.generation);
        }
        let last = || view.state().pinned.get(&node).copied().map(FileAnswer::Node);
        let result = match result {
            Err(lost @ (Errno::IO | Errno::STALE)) => last().ok_or(lost),
            result => result,
        };
        match result {
            Ok(FileAnswer::Node(found)) => {
                view.want_caches();
                let mut ledger = view.caches.ledger();
                reply.attr(&view.note(&mut ledger, &found), &attr(&found));
            }
            other => reply.error(error(other)),
        }
    }
}

/// Also for a blank file without a name, whose call has held only its node.
pub(super) fn created(
    device: usize,
    rights: Option<Rights>,
    flags: u32,
    reply: ReplyCreate,
) -> impl FnOnce(&View, Result<FileAnswer>) {
    move |view, result| {
        let (found, opening) = match result {
            Ok(FileAnswer::Created(found, opening)) => (found, Some(opening)),
            Ok(FileAnswer::Node(found)) => (found, None),
            other => return reply.error(error(other)),
        };
        view.count_lookup(&found);
        view.caches.devices().note(found.node, device);
        let (handle, generation) = (
            view.add_handle(found.node, opening, rights),
            Generation(found.generation),
        );
        let flags = view.choose_caching((found.node, device), (handle, flags), None);
        let lasts = view.note(&mut view.caches.ledger(), &found);
        reply.created(&lasts, &attr(&found), generation, FileHandle(handle), flags);
    }
}

pub(super) fn listing(node: u64, handle: u64, mut reply: ReplyDirectory) -> impl FnOnce(&View, Result<FileAnswer>) {
    move |view, result| {
        // The last reply is empty, so no page is left.
        if view.caches.ledger().listings.lacks_grant(node, handle) {
            view.caches.drop_pages(node, 0, 0);
        }
        let Ok(FileAnswer::Entries(entries)) = result else {
            return reply.error(error(result));
        };
        for entry in entries {
            if reply.add(
                INodeNo(entry.inode),
                entry.next,
                kind(entry.mode),
                OsStr::from_bytes(&entry.name),
            ) {
                break;
            }
        }
        reply.ok();
    }
}

pub(super) fn space(reply: ReplyStatfs) -> impl FnOnce(&View, Result<FileAnswer>) {
    move |_, result| {
        let Ok(FileAnswer::Space([blocks, free, available, files, free_files, sizes @ ..])) = result else {
            return reply.error(error(result));
        };
        let [block, name, fragment] = sizes.map(|size| size as u32);
        reply.statfs(blocks, free, available, files, free_files, block, name, fragment);
    }
}

pub(super) fn extended(size: u32, reply: ReplyXattr) -> impl FnOnce(&View, Result<FileAnswer>) {
    move |_, result| match result {
        Ok(FileAnswer::Bytes(bytes)) => sized(&bytes, size, reply),
        other => reply.error(error(other)),
    }
}

/// With a size of 0, the caller asks for the length.
pub(crate) fn sized(bytes: &[u8], size: u32, reply: ReplyXattr) {
    match size as usize {
        0 => reply.size(bytes.len() as u32),
        room if room < bytes.len() => reply.error(fuser::Errno::ERANGE),
        _ => reply.data(bytes),
    }
}

impl View {
    /// Notes attributes that the kernel is about to get, and returns how long it may keep them.
    ///
    /// Without a grant, those of a directory last for a tick of its clock, so that a component of a path costs one call and
    /// not two. The server checks each permission again.
    fn note(&self, ledger: &mut Ledger, found: &NodeAttributes) -> Duration {
        // The kernel must ask for the attributes of a socket file in each connect(2), and of a named pipe in each open(2).
        // In a volume, it must ask in each inotify_add_watch(2).
        let is_granted = !matches!(kind(found.mode), FileType::Socket | FileType::NamedPipe)
            && !self.is_volume()
            && ledger.accept(found.grant).is_some_and(|it| it.attributes)
            && ledger.add_attributes(found.node);
        let mut state = self.state();
        match found.has_acl {
            true => state.with_acl.insert(found.node),
            false => state.with_acl.remove(&found.node),
        };
        let otherwise = match state.pinned.get_mut(&found.node) {
            Some(pinned) => {
                *pinned = NodeAttributes {
                    generation: pinned.generation,
                    grant: None,
                    ..*found
                };
                Duration::from_secs(1)
            }
            None => Duration::from_nanos((is_directory(found) && !self.is_volume()).into()),
        };
        if is_granted { LIMIT } else { otherwise }
    }
}

pub(super) fn is_directory(found: &NodeAttributes) -> bool {
    kind(found.mode) == FileType::Directory
}

/// A container can have a single file bound.
pub(super) fn may_be_mount_point(found: &NodeAttributes) -> bool {
    matches!(kind(found.mode), FileType::Directory | FileType::RegularFile)
}

pub(crate) fn kind(mode: u32) -> FileType {
    use rustix::fs::FileType as Of;
    match Of::from_raw_mode(mode) {
        Of::Directory => FileType::Directory,
        Of::Symlink => FileType::Symlink,
        Of::Fifo => FileType::NamedPipe,
        Of::Socket => FileType::Socket,
        Of::CharacterDevice => FileType::CharDevice,
        Of::BlockDevice => FileType::BlockDevice,
        Of::RegularFile | Of::Unknown => FileType::RegularFile,
    }
}

/// The bits of a mode that chmod(2) sets.
pub(crate) fn permissions(mode: fuser::Mode) -> u32 {
    mode.bits().into()
}

/// A mode as stat(2) has it.
pub(crate) fn full_mode(kind: FileType, mode: fuser::Mode) -> u32 {
    use rustix::fs::FileType as Of;
    let kind = match kind {
        FileType::Directory => Of::Directory,
        FileType::Symlink => Of::Symlink,
        FileType::NamedPipe => Of::Fifo,
        FileType::Socket => Of::Socket,
        FileType::CharDevice => Of::CharacterDevice,
        FileType::BlockDevice => Of::BlockDevice,
        FileType::RegularFile => Of::RegularFile,
    };
    kind.as_raw_mode() | permissions(mode)
}

pub(crate) fn attr(found: &NodeAttributes) -> FileAttr {
    let [atime, mtime, ctime] = found.times.map(system_time);
    FileAttr {
        ino: INodeNo(found.node),
        size: found.size,
        blocks: found.blocks,
        atime,
        mtime,
        ctime,
        crtime: ctime,
        kind: kind(found.mode),
        perm: (found.mode & 0o7777) as u16,
        nlink: found.links,
        uid: found.owner.0,
        gid: found.owner.1,
        rdev: found.device,
        blksize: found.block_size,
        flags: 0,
    }
}

fn system_time((seconds, nanoseconds): FileTime) -> SystemTime {
    let (epoch, whole) = (SystemTime::UNIX_EPOCH, Duration::from_secs(seconds.unsigned_abs()));
    let second = if seconds < 0 {
        epoch.checked_sub(whole)
    } else {
        epoch.checked_add(whole)
    };
    let time = second.and_then(|second| second.checked_add(Duration::from_nanos(nanoseconds.into())));
    time.unwrap_or(epoch)
}

pub(crate) fn new_time(time: TimeOrNow) -> NewTime {
    const SECOND: i128 = 1_000_000_000;
    let TimeOrNow::SpecificTime(time) = time else {
        return NewTime::Now;
    };
    let since = match time.duration_since(SystemTime::UNIX_EPOCH) {
        Ok(after) => after.as_nanos() as i128,
        Err(before) => -(before.duration().as_nanos() as i128),
    };
    NewTime::At((since.div_euclid(SECOND) as i64, since.rem_euclid(SECOND) as u32))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_before_1970_survive_both_conversions() {
        for time in [(0, 0), (1 << 40, 999_999_999), (-1, 1), (-86_400, 0)] {
            assert_eq!(new_time(TimeOrNow::SpecificTime(system_time(time))), NewTime::At(time));
        }
    }
}
