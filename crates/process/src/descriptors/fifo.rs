//! Named pipes, see fifo(7).
//!
//! A kernel has a pipe of its own for each file. So the destination opens the same file if a file service has it. Otherwise it
//! makes a new one, which replaces the name after the commit. All users must move together, unless the pipe is [rooted].

mod creation;
mod rooted;

use crate::descriptors::file::{FileType, missing};
use crate::descriptors::kind::{Captured, Found, Frozen, Kind, Making};
use crate::descriptors::nameless::beside;
use crate::descriptors::pipe::{PipeContents, make_room, peek, put, readiness};
use crate::descriptors::{Kit, Look, Refusal, privileged};
use crate::error::RestoreError;
use crate::files::{FileRef, Renaming, hidden_name, identify, is_silly, proc_fd};
use crate::hint::Hint;
use crate::obstacle::{MOVE_WITH_VOLUME, obstacle, passing};
use crate::surroundings::is_open_on_machine;
use dunlin_sys::procfs::ProcDir;
use rustix::event::PollFlags;
use rustix::fs::{self, Mode, OFlags, fstat};
use rustix::io::{Errno, ioctl_fionread};
use rustix::pipe::fcntl_getpipe_size;
use serde::{Deserialize, Serialize};
use std::io;
use std::os::fd::{AsFd, OwnedFd};

const AS_PATH: OFlags = OFlags::PATH.union(OFlags::CLOEXEC);

/// One description of a named pipe.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fifo {
    /// Tells it from the other pipes and from the sockets of the move.
    pub id: u64,
    /// `None` if it is deleted.
    file: Option<FileRef>,
    owner: (u32, u32),
    /// Whether only root can have given it its path. The destination may then make it as root.
    #[serde(default)]
    is_named_by_root: bool,
    /// Only the freeze reads it.
    state: Option<FifoState>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct FifoState {
    capacity: u32,
    /// Only one reader of each process has it.
    contents: PipeContents,
    /// A reader gets POLLHUP only when a writer has come and gone.
    is_hung_up: bool,
}

impl Kind for Fifo {
    const CHANGES_UNSEEN: bool = true;

    fn recognizes(look: &Look<'_>) -> io::Result<bool> {
        Ok(!look.is_path() && look.file_type()? == Some(FileType::Fifo))
    }

    fn capture(look: &Look<'_>) -> Found<Captured<Self>> {
        let (link, stat, files) = (proc_fd(&look.handle()?), fstat(look.handle()?)?, &look.around.files);
        // The destination may open the file as root.
        if !look.has_listed_access()? {
            return look.not_now("the descriptor was just replaced");
        }
        let has_name = stat.st_nlink > 0 && !is_silly(look.target(), stat.st_ino);
        let file = has_name.then(|| files.describe(&link)).transpose()?;
        let (identity, is_rooted) = (
            (stat.st_dev, stat.st_ino),
            file.as_ref().is_some_and(FileRef::is_of_root),
        );
        if let Some(refusal) = refuse_others(look, identity, is_rooted)? {
            return Ok(Err(refusal));
        }
        if !is_rooted && look.around.is_open_by_anybody(look.handle()?)? {
            return look.not_now("a process that does not move has the named pipe open");
        }
        if let Some(file) = &file {
            if file.served.is_some() && file.volume.is_some() {
                return look.refuse(
                    "a named pipe of a volume works only on the volume's node",
                    MOVE_WITH_VOLUME,
                );
            }
            if !look.around.may_leave_objects() && !file.is_copied() {
                return look.refuse("processes of this node may open the named pipe", "use `dunlin move`");
            }
            let has_acl = || fs::getxattr(&link, "system.posix_acl_access", &mut [0; 0]).is_ok();
            let has_one_name = stat.st_nlink == 1 && !look.target().ends_with(b" (deleted)");
            if file.served.is_none() && !file.is_copied() && (!has_one_name || has_acl()) {
                return look.refuse("the named pipe has another name or an ACL", "keep it in a volume");
            }
        }
        let is_made_anew = |file: &&FileRef| file.served.is_none() && !file.is_copied();
        let made_anew = file.as_ref().filter(is_made_anew);
        let is_named_by_root = made_anew.is_some_and(|file| privileged::is_named_by_root(files, &file.path, identity));
        Ok(Ok(Captured::State(Fifo {
            is_named_by_root,
            id: (stat.st_ino ^ stat.st_dev.rotate_left(32)) | 1 << 63,
            file,
            owner: (stat.st_uid, stat.st_gid),
            state: None,
        })))
    }

    fn recapture(&self, look: &Look<'_>, frozen: &mut dyn Frozen) -> Found<Captured<Self>> {
        let (fd, ready) = (look.handle()?, readiness(look.handle()?)?);
        let path = std::fs::read_link(proc_fd(&fd))?;
        if self.file.as_ref().is_some_and(|file| file.as_path() != path) {
            return look.not_now("the named pipe was just renamed or deleted");
        }
        let identity = identify(look.link()?).ok_or(io::ErrorKind::NotFound)?;
        if let Some(refusal) = refuse_others(look, identity, self.is_rooted())? {
            return Ok(Err(refusal));
        }
        if let Some(Err(why)) = self.is_rooted().then(|| rooted::settle(look, identity)).transpose()? {
            return look.not_now(why);
        }
        let content_stays = self.is_rooted() && rooted::content_stays(look, identity);
        if ready.contains(PollFlags::ERR) && ioctl_fionread(fd)? > 0 {
            return look.not_now("bytes wait in the named pipe for its next reader");
        }
        let reads = look.glimpse.info.flags & OFlags::WRONLY.bits() == 0;
        let (capacity, contents) = match reads && !content_stays && frozen.is_first_reader(self.id) {
            true => peek(look.host, look.glimpse.number)?,
            false => (fcntl_getpipe_size(fd)? as u32, PipeContents::default()),
        };
        let is_hung_up = ready.contains(PollFlags::HUP);
        let state = Some(FifoState {
            capacity,
            contents,
            is_hung_up,
        });
        Ok(Ok(Captured::State(Fifo { state, ..self.clone() })))
    }

    fn make(&self, making: &mut Making<'_, '_>) -> Result<Result<OwnedFd, Refusal>, RestoreError> {
        let mut found = None;
        if let Some(file) = self
            .file
            .as_ref()
            .filter(|file| file.served.is_some() || file.is_copied())
        {
            match making.kit.files.path(file, OFlags::NOFOLLOW, making.rights) {
                Ok(path) => found = Some(path),
                Err(error) => return Ok(Err(Box::new(missing(making.tracee.pid, file, &error)))),
            }
        }
        Ok(self
            .open(found, making)
            .map_err(|error| self.refuse(making, format!("the destination cannot make the named pipe: {error}"))))
    }

    fn change(&self, before: &Fifo, making: &mut Making<'_, '_>) -> Result<bool, RestoreError> {
        if (self.id, self.path()) != (before.id, before.path()) {
            return Ok(false);
        }
        let filled = making
            .made()
            .and_then(OwnedFd::try_clone)
            .and_then(|fd| self.fill(&fd, making));
        making.during("filling a named pipe", filled).map(|()| true)
    }
}

/// The refusal if a process that stays could not go on with the pipe.
fn refuse_others(look: &Look<'_>, file: (u64, u64), is_rooted: bool) -> io::Result<Option<Refusal>> {
    let other = match is_rooted && look.around.files.view().is_none() {
        true => rooted::starved_reader(look, file),
        false => look.around.opener(file, false),
    };
    let Some(other) = other else { return Ok(None) };
    let why = format!("process {other}, which stays here, has the named pipe open");
    Ok(look.refuse_shared::<()>(&why, Hint::Tree("move both (--tree)"))?.err())
}

impl Fifo {
    /// What a user should know before a process moves with it.
    pub fn note(&self) -> Option<&'static str> {
        (!self.is_rooted()).then_some("its named pipes will connect only the processes of its new node")
    }

    fn refuse(&self, making: &Making<'_, '_>, why: String) -> Refusal {
        let path = self
            .path()
            .map_or("a deleted named pipe".into(), String::from_utf8_lossy);
        let found = |hint| obstacle(making.tracee.pid, "file", path, why, hint);
        Box::new(match self.is_rooted() {
            true => passing(found("try again, or choose another node")),
            false => found(
                "its user must be able to make it there, and no other program may use the name; or keep it in a volume",
            ),
        })
    }

    /// `None` if it is deleted.
    pub fn path(&self) -> Option<&[u8]> {
        self.file.as_ref().map(|file| &file.path[..])
    }

    /// The path of its new file until the commit, if the destination makes one.
    pub fn hidden_path(&self, tag: &str) -> Option<Vec<u8>> {
        let file = self
            .file
            .as_ref()
            .filter(|file| file.served.is_none() && !file.is_copied())?;
        Some(beside(&file.path, &hidden_name(tag, self.id)))
    }

    /// `served` is its file with O_PATH, if a file service has that.
    fn open(&self, served: Option<OwnedFd>, making: &mut Making<'_, '_>) -> io::Result<OwnedFd> {
        if making
            .common()
            .fifos
            .get(&self.id)
            .is_none_or(|(path, _)| path.as_deref() != self.path())
        {
            forget(self.id, making.kit)?;
            let file = match (served, &self.file) {
                (Some(file), _) if self.goes_home(making) => check_type(&fstat(&file)?).map(|()| file)?,
                (Some(file), _) => check_unused(&file, |_| true).map(|()| file)?,
                (None, Some(file)) => self.make_hidden(file, making)?,
                (None, None) => fs::open(proc_fd(&making.rights.run(io::pipe)?.0), AS_PATH, Mode::empty())?,
            };
            making
                .common()
                .fifos
                .insert(self.id, (self.path().map(Vec::from), file));
        }
        let access = making.flags & OFlags::ACCMODE;
        let fd = match self.open_end(access, making) {
            // A writer needs a reader.
            Err(error) if Errno::from_io_error(&error) == Some(Errno::NXIO) => self
                .open_end(OFlags::RDONLY, making)
                .and_then(|_reader| self.open_end(access, making))?,
            opened => opened?,
        };
        fs::fcntl_setfl(&fd, making.flags & (OFlags::NONBLOCK | OFlags::DIRECT | OFlags::APPEND))?;
        self.fill(&fd, making).map(|()| fd)
    }

    fn open_end(&self, access: OFlags, making: &Making<'_, '_>) -> io::Result<OwnedFd> {
        let (_, file) = making.kit.common.fifos.get(&self.id).ok_or(io::ErrorKind::NotFound)?;
        let open = || {
            fs::open(
                proc_fd(file),
                access | OFlags::NONBLOCK | OFlags::CLOEXEC,
                Mode::empty(),
            )
        };
        Ok(match making.rights.lend(open)? {
            Err(Errno::ACCESS) if self.may_open_as_root(making) => open()?,
            opened => opened?,
        })
    }

    /// Whether root may open the pipe for a process that lacks the permission, as after a change of its user.
    ///
    /// That needs a proof that it is the right pipe. A hidden pipe has one if root has [made](creation) it. A user could have
    /// replaced a pipe that was made with its own rights.
    fn may_open_as_root(&self, making: &Making<'_, '_>) -> bool {
        let hidden = making.kit.common.renamings.get(&self.id);
        self.file
            .as_ref()
            .is_none_or(|file| file.served.is_some() || file.is_copied())
            || hidden.is_some_and(|renaming| renaming.rights.user == 0)
    }

    fn make_hidden(&self, file: &FileRef, making: &mut Making<'_, '_>) -> io::Result<OwnedFd> {
        let rights = &*privileged::rights_to_make(&making.kit.files, &file.path, self.is_named_by_root, making.rights);
        let hidden = hidden_name(&making.kit.common.tag, self.id);
        let (directory, name) = rights.lend(|| making.kit.files.place(&file.path))??;
        match rights.lend(|| fs::openat(&directory, name, AS_PATH | OFlags::NOFOLLOW, Mode::empty()))? {
            Err(Errno::NOENT) => {}
            Ok(old) if rights.lend(|| fstat(&old))??.st_uid != self.owner.0 => return Err(Errno::EXIST.into()),
            old => {
                // The source has a shared file open, and may be on this machine.
                let nest = |host| ProcDir::process(host).link("ns/pid").ok();
                check_unused(&old?, |host| {
                    file.handle.is_none() || nest(host) == nest(making.tracee.host)
                })?;
            }
        }
        let made = creation::create((&directory, &hidden), file.mode, self.owner, rights)?;
        let renaming = Renaming {
            from: beside(&file.path, &hidden),
            to: file.path.clone(),
            rights: rights.clone(),
            replaces: true,
        };
        making.common().renamings.insert(self.id, renaming);
        Ok(made)
    }

    fn fill(&self, fd: &OwnedFd, making: &mut Making<'_, '_>) -> io::Result<()> {
        let Some(FifoState {
            capacity,
            contents,
            is_hung_up,
        }) = &self.state
        else {
            return Ok(());
        };
        // At home, the pipe may hold the bytes of others.
        if !making.common().filled.contains(&self.id) && (!self.goes_home(making) || ioctl_fionread(fd)? == 0) {
            make_room(fd, *capacity, contents)?;
            if !contents.bytes.is_empty() && !self.is_rooted() {
                making.common().filled.insert(self.id);
                put(&self.open_end(OFlags::WRONLY, making)?, contents)?;
            }
        }
        is_hung_up
            .then(|| self.open_end(OFlags::WRONLY, making))
            .transpose()
            .map(drop)
    }
}

/// Removes what was made for a pipe that the program has closed or renamed since the plan.
pub fn forget(id: u64, kit: &mut Kit<'_>) -> io::Result<()> {
    kit.common.fifos.remove(&id);
    kit.common
        .renamings
        .remove(&id)
        .map_or(Ok(()), |renaming| kit.files.remove_hidden(&renaming))
}

fn check_type(file: &fs::Stat) -> io::Result<()> {
    let is_pipe = fs::FileType::from_raw_mode(file.st_mode) == fs::FileType::Fifo;
    is_pipe.then_some(()).ok_or_else(|| Errno::EXIST.into())
}

/// Fails unless the file is a pipe that no process which `counts` has open.
fn check_unused(file: &OwnedFd, counts: impl Fn(i32) -> bool) -> io::Result<()> {
    check_type(&fstat(file)?)?;
    match is_open_on_machine(file.as_fd(), &[], counts)? {
        true => Err(io::Error::other("another process has it open")),
        false => Ok(()),
    }
}
