//! Instances of inotify(7). The destination makes a new one, whose watches have the same numbers.
//!
//! Nothing can be put back into its queue, so it moves only when the program has read it empty. A kernel sees only the
//! changes of its own node, so an instance that watches the file root stays there, and is [relayed].

mod relayed;
mod search;

use crate::descriptors::file::missing;
use crate::descriptors::kind::{Captured, Found, Frozen, Kind, Making};
use crate::descriptors::{Look, Refusal};
use crate::error::RestoreError;
use crate::files::{FileError, FileRef, NestFiles, identify, proc_fd};
use crate::hint::Hint;
use crate::obstacle::{MOVE_WITH_VOLUME, obstacle};
use crate::relaying::Original;
use dunlin_proto::ids::Pid;
use dunlin_sys::bpf::fields::last_watch_number;
use dunlin_sys::fdcalls::set_next_watch;
use dunlin_sys::procfs::special::Mark;
use dunlin_sys::procfs::{ParseError, ProcDir, special};
use dunlin_sys::rights::Rights;
use rustix::fs::inotify::{self, CreateFlags, WatchFlags};
use rustix::fs::{OFlags, fcntl_setfl};
use rustix::io::ioctl_fionread;
use serde::{Deserialize, Serialize};
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};

const UNREAD: &str = "events wait in it, which cannot be made again";

/// One instance.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Inotify {
    /// The watches that the destination makes, by ascending number.
    pub watches: Vec<FileWatch>,
    /// The instance that has the others, on the node of the file root.
    original: Option<Original>,
    /// Whether it was read in the freeze. The program has had all events until then.
    is_final: bool,
    /// New watches get higher numbers than this, which may be that of a removed one. It is read in the freeze.
    #[serde(default)]
    last_number: i32,
}

/// One watch.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileWatch {
    number: i32,
    mask: u32,
    /// The watched file.
    pub file: FileRef,
}

/// What /proc shows as the link of an instance.
pub const LINK: &[u8] = b"anon_inode:inotify";

impl Kind for Inotify {
    const CHANGES_UNSEEN: bool = true;

    fn recognizes(look: &Look<'_>) -> io::Result<bool> {
        Ok(look.target() == LINK || relayed::original_of(look).is_some())
    }

    fn capture(look: &Look<'_>) -> Found<Captured<Self>> {
        if let Some(original) = relayed::original_of(look) {
            return Ok(relayed::capture_proxy(look, original)?.map(Captured::State));
        }
        // The search comes before the first copy of the descriptor, for which a running process is halted.
        let watches = find_watches(look, &special::marks(&look.glimpse.steady)?)?;
        if let Some(refusal) = look.refuse_sharers()? {
            return Ok(Err(refusal));
        }
        let found = match watches {
            Ok(found) if relayed::stays(look, &found.watches) => Ok(relayed::capture_original(look)?),
            Ok(_) if ioctl_fionread(look.handle()?)? > 0 => look.not_now(UNREAD)?,
            Ok(found) => found.made_anew(look)?,
            Err(refusal) => Err(refusal),
        };
        Ok(found.map(Captured::State))
    }

    fn recapture(&self, look: &Look<'_>, _: &mut dyn Frozen) -> Found<Captured<Self>> {
        let now = match relayed::original_of(look) {
            Some(original) => relayed::recapture_proxy(look, original)?,
            None if look.inode() != 0 => look.not_now("its relay has just ended")?,
            None if self.original.is_some() => Ok(relayed::capture_original(look)?),
            None if ioctl_fionread(look.handle()?)? > 0 => look.not_now(UNREAD)?,
            None => Ok(Inotify {
                last_number: last_watch_number(look.handle()?).unwrap_or(0),
                ..self.clone()
            }),
        };
        Ok(now.map(|now| Captured::State(Inotify { is_final: true, ..now })))
    }

    fn refuse_sharing(look: &Look<'_>) -> io::Result<Option<Refusal>> {
        look.refuse_newcomers()
    }

    fn make(&self, making: &mut Making<'_, '_>) -> Result<Result<OwnedFd, Refusal>, RestoreError> {
        let fd = match &self.original {
            Some(original) => relayed::make(self, original, making),
            None => self.open(making),
        };
        let set_flags = |fd| fcntl_setfl(&fd, making.flags & OFlags::NONBLOCK).map(|()| fd);
        Ok(fd.and_then(|fd| set_flags(fd).map_err(|error| not_made(making, &error.into()))))
    }

    fn change(&self, before: &Inotify, making: &mut Making<'_, '_>) -> Result<bool, RestoreError> {
        // The discarded events may have ended a watch.
        let is_kept = |fd: &OwnedFd| -> io::Result<bool> {
            self.number_on(fd, 0)?;
            let unread = ioctl_fionread(fd)? as usize;
            if unread == 0 {
                return Ok(true);
            }
            rustix::io::read(fd, &mut vec![0; unread][..])?;
            Ok(self.is_shown_by(&ProcDir::own().text(&format!("fdinfo/{}", fd.as_raw_fd()))?)?)
        };
        Ok(self.original.or(before.original).is_none()
            && self.watches == before.watches
            && making.during("emptying an inotify queue", making.made().and_then(is_kept))?)
    }

    fn is_shown_by(&self, info: &str) -> Result<bool, ParseError> {
        let shown = special::marks(info)?.into_iter().map(|it| (it.number, it.mask));
        Ok(self.original.is_some() || shown.eq(self.watches.iter().map(|it| (it.number, it.mask))))
    }
}

/// The watches of an instance.
struct FoundWatches {
    watches: Vec<FileWatch>,
    /// Names a watched file that a process which stays has open for writing.
    written: Option<String>,
}

fn find_watches(look: &Look<'_>, marks: &[Mark]) -> Found<FoundWatches> {
    let (mut watches, mut written) = (Vec::new(), None);
    let lost = search::each(look.dir, marks, |mark, found| {
        let (number, mask, link) = (mark.number, mark.mask, proc_fd(found));
        let file = look.around.files.describe(&link)?;
        if let Some(writer) = identify(&link).and_then(|id| look.around.opener(id, true)) {
            written = Some(format!(
                "it watches {}, which process {writer} writes here",
                file.as_path().display()
            ));
        }
        watches.push(FileWatch { number, mask, file });
        Ok(())
    })?;
    if let Some(mark) = lost {
        let why = format!("it watches inode {}, whose name was deleted or not found", mark.inode);
        return look.refuse(&why, "let the program remove the watch, or keep it on this node");
    }
    if let Some(watch) = watches
        .iter()
        .find(|watch| watch.file.volume.is_some() && !watch.file.is_copied())
    {
        let why = format!(
            "it watches {}, whose volume stays on this node",
            watch.file.as_path().display()
        );
        return look.refuse(&why, MOVE_WITH_VOLUME);
    }
    watches.sort_unstable_by_key(|watch| watch.number);
    Ok(Ok(FoundWatches { watches, written }))
}

impl FoundWatches {
    /// An instance that has them in the kernel of the destination.
    fn made_anew(self, look: &Look<'_>) -> Found<Inotify> {
        if !self.watches.iter().all(|watch| watch.file.is_copied()) && !look.around.may_leave_objects() {
            return look.refuse(
                "it would miss the changes that are made on this node",
                "use `dunlin move`",
            );
        }
        match self.written {
            Some(why) => look.refuse(&why, Hint::Tree("move both (--tree)")),
            None => Ok(Ok(Inotify {
                watches: self.watches,
                original: None,
                is_final: false,
                last_number: 0,
            })),
        }
    }
}

/// The watches of an instance that this process has.
fn own_marks(instance: &OwnedFd) -> io::Result<Vec<Mark>> {
    Ok(special::marks(
        &ProcDir::own().text(&format!("fdinfo/{}", instance.as_raw_fd()))?,
    )?)
}

fn not_made(making: &Making<'_, '_>, error: &io::Error) -> Refusal {
    let (why, hint) = (
        format!("the destination cannot make it: {error}"),
        "raise the limits in /proc/sys/fs/inotify there",
    );
    Box::new(obstacle(making.tracee.pid, "descriptor", "inotify", why, hint))
}

impl Inotify {
    /// What a user should know before a process moves with it.
    pub fn note(&self) -> Option<&'static str> {
        self.watches
            .iter()
            .any(|it| it.file.volume.is_none())
            .then_some("its inotify watches will report only the changes that are made on its new node")
    }

    /// Whether it has a watch in a volume.
    pub fn watches_volume(&self) -> bool {
        self.watches.iter().any(|it| it.file.volume.is_some())
    }

    /// Makes the instance. It counts for the limits of the user.
    fn open(&self, making: &Making<'_, '_>) -> Result<OwnedFd, Refusal> {
        let made = making.rights.run(|| Ok(inotify::init(CreateFlags::CLOEXEC)?));
        self.add_to(made.map_err(|error| not_made(making, &error))?, 0, making)
    }

    /// Has an instance give out no number that this one has used, nor one up to `used`.
    fn number_on(&self, fd: &OwnedFd, used: i32) -> io::Result<()> {
        match self
            .watches
            .iter()
            .map(|watch| watch.number)
            .fold(used.max(self.last_number), i32::max)
        {
            0 => Ok(()),
            last => Ok(set_next_watch(fd.as_fd(), last.checked_add(1).unwrap_or(1))?),
        }
    }

    /// The user must be allowed to read the files. `used` is the last number that `fd` has given out.
    fn add_to(&self, fd: OwnedFd, used: i32, making: &Making<'_, '_>) -> Result<OwnedFd, Refusal> {
        let (pid, rights, files) = (making.tracee.pid, making.rights, &making.kit.files);
        for watch in &self.watches {
            let (file, mask) = (
                watch.find(pid, rights, files)?,
                WatchFlags::from_bits_retain(watch.mask),
            );
            let add = || -> io::Result<i32> {
                set_next_watch(fd.as_fd(), watch.number)?;
                Ok(rights.lend(|| inotify::add_watch(&fd, proc_fd(&file), mask))??)
            };
            match add() {
                Ok(number) if number == watch.number => {}
                Ok(_) => return Err(watch.refuse(pid, &FileError::Differs("it is a link to another watched file"))),
                Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
                    return Err(watch.refuse(pid, &FileError::Forbidden(rights.user)));
                }
                Err(error) => return Err(not_made(making, &error)),
            }
        }
        self.number_on(&fd, used).map_err(|error| not_made(making, &error))?;
        Ok(fd)
    }
}

impl FileWatch {
    /// Opens the file with O_PATH, if this node sees its changes.
    pub fn find(&self, pid: Pid, rights: &Rights, files: &NestFiles<'_>) -> Result<OwnedFd, Refusal> {
        let found = files.path(&self.file, OFlags::NOFOLLOW, rights);
        // A view also shows the other node's directory where this node lacks a shared one.
        let device = found.as_ref().ok().and_then(|file| Some(identify(proc_fd(file))?.0));
        let is_shown = files
            .file_root()
            .zip(device)
            .is_some_and(|(root, device)| root.shows(device));
        if is_shown || files.view().is_some() && self.file.is_of_root() {
            return Err(Box::new(obstacle(
                pid,
                "file",
                self.file.as_path().display(),
                "its inotify instance is made anew, and would not see the changes on the node that has the file",
                "add --leave-files, so that the program watches the destination's file; or keep the file in a volume",
            )));
        }
        found.map_err(|error| self.refuse(pid, &error))
    }

    fn refuse(&self, pid: Pid, error: &FileError) -> Refusal {
        let mut refusal = missing(pid, &self.file, error);
        refusal.why = format!("it is watched by inotify, and {error}");
        Box::new(refusal)
    }
}
