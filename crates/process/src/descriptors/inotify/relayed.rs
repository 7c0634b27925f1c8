//! An instance that stays on the node of the file root. The process has a proxy. See docs/design/relays.md.

use super::{FileWatch, Inotify, UNREAD, find_watches, not_made, own_marks, search};
use crate::descriptors::kind::{Found, Making};
use crate::descriptors::{Look, Refusal};
use crate::files::proc_fd;
use crate::hint::Hint;
use crate::obstacle::{obstacle, passing};
use crate::relaying::{Inode, Original, Role};
use dunlin_sys::bpf::fields::last_watch_number;
use dunlin_sys::fdcalls::set_next_watch;
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::procfs::special::Mark;
use rustix::event::{EventfdFlags, eventfd};
use rustix::fs::inotify::{self, CreateFlags, WatchFlags};
use rustix::io::ioctl_fionread;
use std::io;
use std::os::fd::{AsFd, OwnedFd};

/// `None` unless the descriptor is such a proxy.
pub(super) fn original_of(look: &Look<'_>) -> Option<Original> {
    let relays = look.around.relays();
    let original = relays
        .original_of(look.inode())
        .filter(|it| it.role == Role::Watcher && !look.is_path())?;
    relays
        .is_proxy(Inode::of(look.handle().ok()?).ok()?)
        .then_some(original)
}

/// Whether an instance with these watches stays here.
pub(super) fn stays(look: &Look<'_>, watches: &[FileWatch]) -> bool {
    look.around.files.follows() == Some(look.around.relays().here())
        && !look.is_in_flight()
        && watches.iter().all(|watch| watch.file.is_of_root())
}

pub(super) fn capture_original(look: &Look<'_>) -> io::Result<Inotify> {
    let mut original = look.as_original(Role::Watcher)?;
    // All instances have one inode, which is root's.
    original.inode.owner = look.dir.status()?.uids[1];
    Ok(Inotify {
        watches: Vec::new(),
        original: Some(original),
        is_final: false,
        last_number: 0,
    })
}

pub(super) fn capture_proxy(look: &Look<'_>, original: Original) -> Found<Inotify> {
    let relays = look.around.relays();
    if let Some(refusal) = look.refuse_users(look.inode(), "its inotify instance", Hint::Tree("move both (--tree)"))? {
        return Ok(Err(refusal));
    }
    let keeps_root = look.around.files.follows() == Some(original.origin);
    if !keeps_root && relays.has_watches(&original)? {
        return look.refuse(
            "it watches the files of another node",
            "move the program to that node first, without --leave-files",
        );
    }
    let local = relays.local_watches(look.inode())?;
    let last_here = local.as_ref().and_then(|it| last_watch_number(it.as_fd()));
    let last_there = (!keeps_root).then(|| relays.last_watch_number(&original)).flatten();
    let last_number = last_here.max(last_there).unwrap_or(0);
    let marks = local.as_ref().map_or(Ok(Vec::new()), own_marks)?;
    let original = keeps_root.then_some(original);
    match find_watches(look, &marks)? {
        Ok(found) => Ok(found.made_anew(look)?.map(|it| Inotify {
            original,
            last_number,
            ..it
        })),
        Err(refusal) => Ok(Err(refusal)),
    }
}

/// The queues are looked at in the order in which events pass them.
pub(super) fn recapture_proxy(look: &Look<'_>, original: Original) -> Found<Inotify> {
    let relays = look.around.relays();
    let has_local_events = relays.local_watches(look.inode())?.map_or(Ok(0), ioctl_fionread)? > 0;
    let settled = relays.settle(look.inode());
    if has_local_events || ioctl_fionread(look.handle()?)? > 0 {
        return look.not_now(UNREAD);
    }
    settled.map_or_else(|why| look.not_now(why), |()| capture_proxy(look, original))
}

/// A new instance with the watches of an original that has no events.
fn copy_of(original: &OwnedFd, making: &Making<'_, '_>) -> io::Result<OwnedFd> {
    let (marks, process) = (own_marks(original)?, ProcDir::process(making.tracee.host));
    // It counts for the limits of the user.
    let copy = making.rights.run(|| Ok(inotify::init(CreateFlags::CLOEXEC)?))?;
    let add = |mark: &Mark, file: &OwnedFd| {
        set_next_watch(copy.as_fd(), mark.number)?;
        Ok(inotify::add_watch(&copy, proc_fd(file), WatchFlags::from_bits_retain(mark.mask)).map(drop)?)
    };
    if search::each(&process, &marks, add)?.is_some() {
        return Err(io::Error::other("it watches a file whose name was not found"));
    }
    let last = marks
        .iter()
        .map(|mark| mark.number)
        .chain(last_watch_number(original.as_fd()))
        .max();
    set_next_watch(copy.as_fd(), last.and_then(|last| last.checked_add(1)).unwrap_or(1))?;
    match ioctl_fionread(original)? {
        0 => Ok(copy),
        _ => Err(io::Error::other(UNREAD)),
    }
}

/// No inode tells one instance from another. So the original is fetched only while its process is frozen.
pub(super) fn make(instance: &Inotify, original: &Original, making: &Making<'_, '_>) -> Result<OwnedFd, Refusal> {
    if !instance.is_final {
        return eventfd(0, EventfdFlags::CLOEXEC).map_err(|error| not_made(making, &error.into()));
    }
    let relays = making.kit.relays;
    let refused = |error: io::Error| {
        let why = format!("it cannot be relayed: {error}");
        Box::new(passing(obstacle(
            making.tracee.pid,
            "descriptor",
            "inotify",
            why,
            "try again, or choose another node",
        )))
    };
    if original.origin == relays.here() {
        let mut fd = relays.reclaim(original).map_err(refused)?;
        // The last round of a volume may still abort the move. The original would then report the added watches a second time.
        if instance.watches_volume() {
            fd = copy_of(&fd, making).map_err(refused)?;
        }
        let used = last_watch_number(fd.as_fd()).unwrap_or(0);
        return instance.add_to(fd, used, making);
    }
    let local = (!instance.watches.is_empty() || instance.last_number > 0)
        .then(|| instance.open(making))
        .transpose()?;
    relays.connect_watcher(original, local).map_err(refused)
}
