//! The files of a program in a checkpoint. They stay where they are, and a [`FileNote`] tells at the wake whether they still fit.
//!
//! The checkpoint has the content of two kinds: code, which an upgrade may replace, and what a boot removes. A container has
//! neither. Its paths, and those of any sandbox, are the ones inside.

mod finding;

pub(crate) use finding::{Return, find_again};

use super::content::{Attributes, FileStorer, StoredFile};
use crate::files::code_of;
use dunlin_process::descriptors::DescriptionKind;
use dunlin_process::error::CaptureError;
use dunlin_process::files::sandbox::MountTable;
use dunlin_process::files::{FileRef, is_of_package, proc_fd, reopen};
use dunlin_process::image::Plan;
use dunlin_process::obstacle::obstacle;
use dunlin_process::space::MappingKind;
use dunlin_proto::control::Obstacle;
use dunlin_proto::ids::Pid;
use dunlin_sys::procfs::{ProcDir, mounts};
use dunlin_sys::rights::Rights;
use rustix::fs::{FileType, Mode, OFlags, ResolveFlags, openat2, readlinkat, syncfs};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

/// The directories that a boot empties.
const VOLATILE: [&str; 3] = ["/tmp", "/run", "/dev/shm"];
/// The most content of files that one checkpoint has.
const MAX_STORED_BYTES: u64 = 4 << 30;
/// Small files that are only read are stored too, up to so many bytes in all. Their replacement then stops no wake.
const SMALL_BYTES: u64 = 8 << 20;
const ALL_SMALL_BYTES: u64 = 64 << 20;

/// How many bytes of content may still be stored.
struct Room {
    all: u64,
    small: u64,
}

/// Why the files of a program were not noted.
#[derive(Debug, thiserror::Error)]
pub(crate) enum NoteError {
    #[error(transparent)]
    Capture(#[from] CaptureError),
    #[error(transparent)]
    Disk(#[from] io::Error),
}

/// A file, directory or symbolic link as it was in the freeze.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct FileNote {
    path: Vec<u8>,
    attributes: Attributes,
    /// Who has it open or mapped, if it is a regular file.
    holder: Option<FileHolder>,
    /// Whether a boot removes it.
    is_volatile: bool,
    content: Option<StoredFile>,
    /// That of a symbolic link.
    target: Vec<u8>,
}

impl FileNote {
    /// Its path and its content, if that is stored.
    pub(crate) fn stored(&self) -> Option<(&[u8], &StoredFile)> {
        Some((&self.path, self.content.as_ref()?))
    }

    /// Its path, if a boot removes it.
    pub(crate) fn volatile_path(&self) -> Option<&[u8]> {
        self.is_volatile.then_some(&self.path)
    }
}

/// Why files are noted.
#[derive(Clone, Copy)]
pub(crate) enum Occasion<'a> {
    Sleep,
    /// The program runs on, and the checkpoint has the volumes at these paths whole.
    Point(&'a [&'a Path]),
}

/// The process that has the strongest use of a file.
#[derive(Debug, Clone, Serialize, Deserialize)]
struct FileHolder {
    pid: Pid,
    rights: Rights,
    access: Access,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Access {
    Reads,
    /// It is code, or a file of a package.
    Executes,
    Appends,
    Writes,
}

pub(super) fn path_of(bytes: &[u8]) -> &Path {
    Path::new(OsStr::from_bytes(bytes))
}

/// Whether a boot removes it.
fn is_volatile(path: &Path) -> bool {
    VOLATILE
        .iter()
        .any(|top| path.starts_with(top) && path != Path::new(top))
}

/// The mounts by which the processes of a checkpoint see the files of their node, if they have any of their own.
#[derive(Clone, Copy)]
struct Sight<'a>(Option<&'a MountTable>);

impl<'a> Sight<'a> {
    fn of(plans: &[&'a Plan]) -> Sight<'a> {
        Sight(plans.iter().find_map(|plan| plan.mounts.as_deref()))
    }

    fn is_of_container(self) -> bool {
        self.0.is_some_and(MountTable::is_of_container)
    }

    /// Whether a path leads to a file of the node.
    fn leads_outside(self, path: &Path) -> bool {
        !self.is_of_container() && self.0.is_none_or(|table| table.path_outside(path).is_some())
    }

    /// Whether a path leads to the same file inside and outside.
    fn is_common(self, path: &Path) -> bool {
        !self.is_of_container()
            && self
                .0
                .is_none_or(|table| table.path_outside(path).is_some_and(|it| it == path))
    }

    fn is_volatile(self, path: &Path) -> bool {
        is_volatile(path) && self.is_common(path)
    }
}

/// The mounts of a sandbox are made before any file. So it could not wake after a boot if one needs a path that is removed then.
pub(crate) fn volatile_mount(plan: &Plan, init: i32) -> Option<Obstacle> {
    let table = plan.mounts.as_ref().filter(|table| !table.is_of_container())?;
    // The machine makes its own mounts again.
    let listed = ProcDir::process(init).bytes("mountinfo").unwrap_or_default();
    let of_machine = BTreeSet::from_iter(mounts::parse(&listed).map(|mount| mount.point));
    let path = table
        .needed_paths()
        .find(|path| is_volatile(path) && !of_machine.contains(path))?;
    let (pid, why) = (
        plan.image.lineage.pid,
        "one of its mounts needs it, and a boot removes it",
    );
    Some(obstacle(pid, "file", path.display(), why, "keep it in /var/tmp"))
}

/// Finds a file below `root` without opening it, and follows no link.
fn locate(root: BorrowedFd<'_>, path: &Path) -> io::Result<Option<OwnedFd>> {
    let how = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    match openat2(
        root,
        path,
        how,
        Mode::empty(),
        ResolveFlags::IN_ROOT | ResolveFlags::NO_SYMLINKS,
    ) {
        Ok(found) => Ok(Some(found)),
        Err(rustix::io::Errno::NOENT | rustix::io::Errno::NOTDIR | rustix::io::Errno::LOOP) => Ok(None),
        Err(error) => Err(error.into()),
    }
}

/// The regular files that a process finds by their paths, each with a use.
fn uses<'a>(plan: &'a Plan, sight: Sight<'a>) -> impl Iterator<Item = (&'a FileRef, Access)> {
    let (space, descriptions) = (&plan.image.space, plan.image.files.descriptions.iter());
    let open = descriptions.filter_map(|description| {
        let DescriptionKind::Named(named) = &description.kind else {
            return None;
        };
        let flags = OFlags::from_bits_retain(description.flags);
        let access = match flags & (OFlags::RWMODE | OFlags::APPEND) {
            // Its holder relies on hearing of each change.
            _ if named.lease.is_some() => Access::Writes,
            _ if !flags.intersects(OFlags::RWMODE) => Access::Reads,
            mode if mode == OFlags::WRONLY | OFlags::APPEND => Access::Appends,
            _ => Access::Writes,
        };
        Some((&named.file, access))
    });
    let written = space.mappings.iter().filter_map(|mapping| match mapping.kind {
        MappingKind::SharedFile {
            file, writable: true, ..
        } => space.files.get(file as usize),
        _ => None,
    });
    let read = plan.image.held_files().map(|file| match is_of_package(file.as_path()) {
        true => (file, Access::Executes),
        false => (file, Access::Reads),
    });
    let code = code_of(plan).map(|file| (file, Access::Executes));
    let all = open
        .chain(written.map(|file| (file, Access::Writes)))
        .chain(read)
        .chain(code);
    let is_of_kernel = |file: &FileRef| ["/proc", "/sys"].iter().any(|top| file.as_path().starts_with(top));
    // The table of the mounts has the content of each tmpfs.
    let is_of_node = move |file: &FileRef| match plan.mounts.is_some() && !file.is_outside {
        true => sight.leads_outside(file.as_path()),
        false => sight.is_common(file.as_path()),
    };
    let is_noted = move |file: &FileRef| file.is_copied() || is_of_node(file) && !is_of_kernel(file);
    all.filter(move |(file, _)| file.is_regular() && file.carried.is_none() && is_noted(file))
}

/// The files that a process has open for writing, and that no checkpoint could roll back.
pub(crate) fn written_outside(plan: &Plan) -> impl Iterator<Item = (&FileRef, Access)> {
    uses(plan, Sight::of(&[plan]))
        .filter(|(file, access)| *access >= Access::Appends && !file.is_copied() && !is_volatile(file.as_path()))
}

/// Notes the files of frozen processes. Before a sleep, it puts what they have written on the disk. `written` are the paths that
/// their runs have changed.
pub(crate) fn note_all(
    root: BorrowedFd<'_>,
    plans: &[&Plan],
    (written, occasion): (Vec<Vec<u8>>, Occasion<'_>),
    storer: &FileStorer<'_>,
) -> Result<Vec<FileNote>, NoteError> {
    let sight = Sight::of(plans);
    let mut held = BTreeMap::<PathBuf, (u64, FileHolder)>::new();
    let mut names = BTreeSet::from_iter(written.iter().map(|path| path_of(path).to_owned()));
    for plan in plans {
        let (pid, rights) = (plan.image.lineage.pid, plan.image.traits.rights());
        let is_rolled_back = |file: &FileRef| matches!(occasion, Occasion::Point(_)) && file.is_copied();
        for (file, access) in uses(plan, sight).filter(|(file, _)| !is_rolled_back(file)) {
            if held.get(file.as_path()).is_none_or(|(_, known)| known.access < access) {
                let rights = rights.clone();
                held.insert(file.as_path().into(), (file.inode, FileHolder { pid, rights, access }));
            }
        }
        let fifos = plan.image.files.descriptions.iter().filter_map(|it| match &it.kind {
            DescriptionKind::Fifo(fifo) => fifo.path().map(Vec::from),
            _ => None,
        });
        // The processes bring these themselves, and need only their directories.
        for path in plan.image.files.names().into_iter().map(|(path, _)| path).chain(fifos) {
            names.remove(path_of(&path));
            names.extend(path_of(&path).parent().map(Path::to_owned));
        }
        names.extend(plan.image.held_files().map(|file| file.as_path().to_owned()));
    }
    names.retain(|path| sight.leads_outside(path));
    let volumes = sight.0.into_iter().flat_map(MountTable::volume_points);
    names.extend(volumes.map(|point| path_of(point).to_owned()));
    match occasion {
        Occasion::Sleep => sync(root, &names)?,
        Occasion::Point(volumes) => names.retain(|path| !volumes.iter().any(|top| path.starts_with(top))),
    }
    let lost = names
        .iter()
        .flat_map(|path| path.ancestors())
        .filter(|path| sight.is_volatile(path));
    // In this order, a directory comes before its files.
    let paths = BTreeSet::from_iter(lost.chain(held.keys().map(PathBuf::as_path)));
    let mut room = Room {
        all: MAX_STORED_BYTES,
        small: ALL_SMALL_BYTES,
    };
    let notes = paths
        .into_iter()
        .map(|path| note((root, sight), path, held.get(path), storer, &mut room));
    notes.filter_map(Result::transpose).collect()
}

/// A checkpoint must not outlive what its program has written.
fn sync(root: BorrowedFd<'_>, paths: &BTreeSet<PathBuf>) -> io::Result<()> {
    let mut devices = BTreeSet::new();
    for directory in BTreeSet::from_iter(paths.iter().flat_map(|path| path.ancestors().take(2))) {
        let Some(found) = locate(root, directory)? else {
            continue;
        };
        let stat = rustix::fs::fstat(&found)?;
        if FileType::from_raw_mode(stat.st_mode) == FileType::Directory && devices.insert(stat.st_dev) {
            syncfs(reopen(&found, OFlags::RDONLY)?)?;
        }
    }
    Ok(())
}

fn note(
    (root, sight): (BorrowedFd<'_>, Sight<'_>),
    path: &Path,
    held: Option<&(u64, FileHolder)>,
    storer: &FileStorer<'_>,
    room: &mut Room,
) -> Result<Option<FileNote>, NoteError> {
    let found = locate(root, path)?;
    let attributes = found.as_ref().map(Attributes::of).transpose()?;
    if held.is_some_and(|(inode, _)| attributes.is_none_or(|it| it.inode != *inode)) {
        return Err(CaptureError::Changed("a file that it uses was just renamed or replaced").into());
    }
    let Some((found, mut attributes)) = found.zip(attributes) else {
        return Ok(None);
    };
    let holder = held.map(|(_, holder)| holder.clone());
    let access = holder.as_ref().map(|it| it.access);
    let is_small = access == Some(Access::Reads) && attributes.size <= SMALL_BYTES.min(room.small);
    room.small -= if is_small { attributes.size } else { 0 };
    let is_volatile = sight.is_volatile(path);
    let is_code = !sight.is_of_container() && access == Some(Access::Executes);
    let is_stored = is_volatile || is_code || is_small;
    let mut target = Vec::new();
    let content = match attributes.kind() {
        FileType::RegularFile if is_stored && attributes.size > room.all => {
            let why = "a boot or an upgrade may remove it, and a checkpoint keeps at most 4 GiB of files";
            let (pid, hint) = (holder.map_or(Pid(0), |it| it.pid), "keep such files in /var/tmp");
            return Err(CaptureError::Obstacles(vec![obstacle(pid, "file", path.display(), why, hint)]).into());
        }
        FileType::RegularFile if is_stored => {
            room.all -= attributes.size;
            let open = || Ok(File::from(reopen(&found, OFlags::RDONLY)?));
            let content = storer.store(path.as_os_str().as_bytes(), &attributes, open)?;
            // A copy has no ACL. With one, the bits of the group are a mask, and may be more than the group has.
            if is_volatile && rustix::fs::getxattr(proc_fd(&found), "system.posix_acl_access", &mut [0; 0]).is_ok() {
                attributes.mode &= !0o070;
            }
            Some(content)
        }
        FileType::Symlink => {
            target = readlinkat(&found, "", Vec::new())
                .map_err(io::Error::from)?
                .into_bytes();
            None
        }
        FileType::RegularFile | FileType::Directory => None,
        _ => return Ok(None),
    };
    Ok(Some(FileNote {
        path: path.as_os_str().as_bytes().into(),
        attributes,
        holder,
        is_volatile,
        content,
        target,
    }))
}
