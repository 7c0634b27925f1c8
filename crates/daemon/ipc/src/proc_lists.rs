//! Gives the nest the files of `/proc/sysvipc`, with the objects of all nodes.
//!
//! Each is an empty file on a ramfs, whose opener waits (fanotify(7)). The daemon puts a new empty file at the name, and
//! then fills the old one. So each opener gets a list that was made after its call began, and that never changes.
//!
//! Init keeps the fanotify group, so openers wait while there is no daemon. If no list can be made, open(2) fails with
//! EPERM, and ipcs(1) uses system calls. That is so in another IPC namespace, too.

use super::listing::Listing;
use dunlin_nest::{Nest, Record};
use dunlin_peers::timers;
use dunlin_process::files::proc_fd;
use dunlin_sys::fanotify::{AccessKind, AccessWatch, FileAccess};
use dunlin_sys::ipc::ObjectKind;
use dunlin_sys::procfs::ProcDir;
use rustix::event::{PollFd, PollFlags, poll};
use serde::{Deserialize, Serialize};
use std::fs::{self, File, Permissions};
use std::io::{self, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::PathBuf;
use std::sync::{Arc, Weak};

const KEY: &str = "group";
/// The subdirectory of `/proc/sysvipc` to which init has moved the kernel's lists.
const LOCAL: &str = "local";

/// Init keeps the fanotify group with this record.
#[derive(Debug, Serialize, Deserialize)]
struct ListsRecord {}

impl Record for ListsRecord {
    const KIND: &'static str = "ipc-lists";
    const VERSION: u16 = 1;
}

struct Lists {
    group: AccessWatch,
    directory: PathBuf,
    /// The inode of the nest's IPC namespace.
    namespace: u64,
    /// The empty file at each name.
    empty: Vec<(ObjectKind, File)>,
    listing: Weak<Listing>,
}

/// Makes the files, and starts the thread that fills them. Does nothing if the kernel cannot make an opener wait, or if
/// init has left the kernel's lists in their place.
pub fn start(nest: &Nest, listing: &Arc<Listing>) -> io::Result<()> {
    let directory = proc_fd(&nest.root()).join("proc/sysvipc");
    let shelf = nest.shelf::<ListsRecord>();
    let group = match shelf.get(KEY)?.and_then(|mut entry| entry.fds.pop()) {
        Some(kept) => AccessWatch::take_up(kept),
        None => match AccessWatch::new() {
            Ok(group) if directory.join(LOCAL).is_dir() && group.can_block(File::open("/")?) => {
                shelf.keep(KEY, &ListsRecord {}, &[group.as_fd()])?;
                group
            }
            Ok(_) | Err(_) => return Ok(()),
        },
    };
    let mut lists = Lists {
        group,
        directory,
        namespace: namespace_of(nest.init_pid())?,
        empty: Vec::new(),
        listing: Arc::downgrade(listing),
    };
    for kind in ObjectKind::ALL {
        let file = lists.put_empty(kind)?;
        lists.empty.push((kind, file));
    }
    timers::spawn("ipc lists", move || lists.serve())
}

impl Lists {
    fn serve(&mut self) {
        while self.listing.strong_count() > 0 {
            // An interrupted wait finds no event.
            let _ = poll(&mut [PollFd::new(&self.group, PollFlags::IN)], None);
            let Some(access) = self.group.take() else { continue };
            if access.kind == AccessKind::Opens || access.kind == AccessKind::Reads {
                let filled = self.fill(&access);
                let filled = filled.inspect_err(|error| tracing::info!(%error, "a list of /proc/sysvipc is refused"));
                self.group.answer(&access, filled.unwrap_or(false));
            }
        }
    }

    /// Fills the file that a thread opens. Returns whether the thread may have it.
    fn fill(&mut self, access: &FileAccess) -> io::Result<bool> {
        if namespace_of(access.tid)? != self.namespace {
            return Ok(false);
        }
        let opened = access.file.metadata()?;
        let is_it = |(_, file): &(ObjectKind, File)| file.metadata().is_ok_and(|own| own.ino() == opened.ino());
        let Some(at) = self.empty.iter().position(is_it) else {
            // It was filled for another thread meanwhile, unless that failed or an earlier daemon made it.
            return Ok(opened.len() > 0);
        };
        let kind = self.empty[at].0;
        let next = self.put_empty(kind)?;
        let mut file = std::mem::replace(&mut self.empty[at].1, next);
        let text = self.listing.upgrade().ok_or(io::ErrorKind::NotFound)?.text(kind)?;
        file.write_all(text.as_bytes())?;
        self.group.set(&file, false, true)?;
        Ok(true)
    }

    /// Puts a new watched file at the name of a list.
    fn put_empty(&self, kind: ObjectKind) -> io::Result<File> {
        let new = self.directory.join(".new");
        // One that a dead daemon has left may be watched, so this thread must not open it.
        let _ = fs::remove_file(&new);
        let file = File::create_new(&new)?;
        self.group.set(&file, true, true)?;
        file.set_permissions(Permissions::from_mode(0o444))?;
        fs::rename(&new, self.directory.join(kind.list()))?;
        Ok(file)
    }
}

fn namespace_of(tid: i32) -> io::Result<u64> {
    Ok(fs::metadata(ProcDir::process(tid).path("ns/ipc"))?.ino())
}
