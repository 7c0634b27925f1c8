//! What /proc shows of the files of a process. No server of NFS or FUSE is asked, because it may hang.

use super::{Access, Answer, FileId, Holder};
use crate::inspect::{Sharing, shares};
use crate::procfs::fdinfo::FdInfo;
use crate::procfs::{ProcDir, descriptor_numbers};
use crate::stall::{Subject, Task};
use rustix::fs::{AtFlags, CWD, FileType, Mode, Statx, StatxFlags, lstat, makedev, statx};
use std::os::fd::{AsFd, AsRawFd};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// It needs the lock of an address space, whose holder may wait for a page.
const READ_MAPPINGS: Task = Task::per_call("mappings", Duration::from_secs(2));

/// A descriptor of a process, as it was at one moment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Descriptor {
    /// The PID on this machine.
    pub process: i32,
    /// A thread that shows it. That is the first one, unless it has ended.
    pub thread: i32,
    /// Its number.
    pub number: i32,
    /// Its file.
    pub file: FileId,
    /// The type of that file.
    pub kind: FileType,
    /// The device that a special file stands for.
    pub device: u64,
}

impl Descriptor {
    /// A descriptor of the calling process.
    pub fn own(fd: impl AsFd) -> Option<Descriptor> {
        let (process, stat) = (std::process::id() as i32, stat(&fd, Path::new(""))?);
        Some(Descriptor::new((process, process), fd.as_fd().as_raw_fd(), &stat))
    }

    /// Its link in /proc.
    pub fn link(&self) -> PathBuf {
        link(self.thread, self.number)
    }

    /// Its flags and locks. `None` if it is closed.
    pub fn info(&self) -> Option<FdInfo> {
        let text = ProcDir::process(self.thread).text(&format!("fdinfo/{}", self.number));
        FdInfo::parse(&text.ok()?).ok()
    }

    /// Whether it is open with this access.
    pub fn has(&self, access: Access) -> bool {
        has(&self.link(), access)
    }

    /// Its process, as a holder of its file.
    pub fn holder(&self) -> Holder {
        Holder {
            process: self.process,
            link: self.link(),
        }
    }

    fn read(task: (i32, i32), number: i32) -> Option<Descriptor> {
        Some(Descriptor::new(task, number, &stat(CWD, &link(task.1, number))?))
    }

    fn new((process, thread): (i32, i32), number: i32, stat: &Statx) -> Descriptor {
        Descriptor {
            process,
            thread,
            number,
            file: id_of(stat),
            kind: FileType::from_raw_mode(stat.stx_mode.into()),
            device: makedev(stat.stx_rdev_major, stat.stx_rdev_minor),
        }
    }
}

/// The descriptors of a process, or none if it has ended. One that gets another number meanwhile may be missing.
pub fn descriptors(process: i32) -> impl Iterator<Item = Descriptor> {
    let (thread, numbers) = descriptor_numbers(process);
    numbers
        .into_iter()
        .filter_map(move |number| Descriptor::read((process, thread), number))
}

/// The descriptors that these processes have of one file.
pub fn descriptors_of(processes: impl IntoIterator<Item = i32>, file: FileId) -> impl Iterator<Item = Descriptor> {
    processes
        .into_iter()
        .flat_map(descriptors)
        .filter(move |it| it.file == file)
}

/// Whether two processes have one descriptor table, as a daemon and its [closer](crate::stall::closer) have.
pub fn shares_descriptors(one: i32, other: i32) -> bool {
    shares((one, other), Sharing::Files) == Ok(true)
}

/// Finds a mapping of a wanted file in a process. `access` is about the description from which it was made.
pub fn mapping(process: i32, access: Access, is_wanted: impl Fn(FileId) -> bool + Send + 'static) -> Answer {
    // A thread of the kernel has no program, and neither has a first thread that has ended.
    let has_memory = |thread: &i32| ProcDir::process(*thread).link("exe").is_ok();
    let another = || ProcDir::process(process).threads().ok()?.into_iter().find(has_memory);
    let Some(thread) = Some(process).filter(has_memory).or_else(another) else {
        return Answer::None;
    };
    let look = move || {
        let entries = std::fs::read_dir(ProcDir::process(thread).path("map_files")).ok()?;
        let mut links = entries.flatten().map(|entry| entry.path());
        links.find(|link| identify(link).is_some_and(&is_wanted) && has(link, access))
    };
    match READ_MAPPINGS.run(Subject::Process(thread), look) {
        Ok(Some(link)) => Answer::Found(vec![Holder { process, link }]),
        Ok(None) => Answer::None,
        Err(_) => Answer::Unknown,
    }
}

/// The file behind a link in /proc.
pub fn identify(link: impl AsRef<Path>) -> Option<FileId> {
    stat(CWD, link.as_ref()).map(|it| id_of(&it))
}

fn link(thread: i32, number: i32) -> PathBuf {
    ProcDir::process(thread).path(&format!("fd/{number}"))
}

/// The mode of a link in /proc is the access of its description.
fn has(link: &Path, access: Access) -> bool {
    let mode = lstat(link).map(|it| Mode::from_raw_mode(it.st_mode));
    mode.is_ok_and(|it| access.includes(it.contains(Mode::RUSR), it.contains(Mode::WUSR)))
}

fn stat(directory: impl AsFd, path: &Path) -> Option<Statx> {
    let how = AtFlags::EMPTY_PATH | AtFlags::STATX_DONT_SYNC;
    statx(directory, path, how, StatxFlags::TYPE | StatxFlags::INO).ok()
}

fn id_of(stat: &Statx) -> FileId {
    (makedev(stat.stx_dev_major, stat.stx_dev_minor), stat.stx_ino)
}
