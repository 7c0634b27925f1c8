//! Searches the files that a process executes for stat calls, and remembers the result for each file.

use super::subject::is_code;
use dunlin_process::files::{FileRef, reopen};
use dunlin_process::image::ProcessImage;
use dunlin_process::obstacle::obstacle;
use dunlin_process::space::{MappingKind, Space};
use dunlin_proto::control::Obstacle;
use dunlin_proto::ids::Pid;
use dunlin_sys::mutex::lock;
use dunlin_sys::procfs::{ProcDir, maps};
use dunlin_sys::rights::Rights;
use dunlin_sys::stat_shim::sites::{CallSites, MARGIN};
use rustix::fs::{self, AtFlags, FileType, Mode, OFlags, StatxFlags};
use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Mutex;

/// How much code of one process is searched, and how many `syscall` instructions in it.
const MAX_BYTES: u64 = 2 << 30;
const MAX_CALLS: usize = 32_768;
/// How many mappings and detours are remembered.
const MAX_REMEMBERED: usize = 16_384;
const PIECE_BYTES: usize = 256 << 10;

/// A user's own file system can forge all else, so the user is a part of the key.
static REMEMBERED: Mutex<BTreeMap<[u64; 9], CallSites>> = Mutex::new(BTreeMap::new());

/// An executable, private mapping of a file.
pub(super) struct Code<'a> {
    pub start: u64,
    pub end: u64,
    pub offset: u64,
    pub inode: u64,
    pub path: &'a Path,
}

/// What the search and the patches need to know of a process.
pub(super) struct Program<'a> {
    pub code: Vec<Code<'a>>,
    pub heap_end: u64,
    pub rights: Rights,
}

impl Program<'_> {
    pub fn of(image: &ProcessImage) -> Program<'_> {
        let [.., heap_end, _, _, _, _, _] = image.space.layout;
        Program {
            code: code(&image.space).map(|it| it.0).collect(),
            heap_end,
            rights: image.traits.rights(),
        }
    }
}

pub(super) fn code(space: &Space) -> impl Iterator<Item = (Code<'_>, &FileRef)> {
    space.mappings.iter().filter(|it| is_code(it)).filter_map(|it| {
        let MappingKind::PrivateFile { file, offset } = it.kind else {
            return None;
        };
        let (file, start, end) = (space.files.get(file as usize)?, it.start, it.end);
        let (inode, path) = (file.inode, file.as_path());
        Some((
            Code {
                start,
                end,
                offset,
                inode,
                path,
            },
            file,
        ))
    })
}

/// The obstacle of a process with a call that its shim would not get.
pub(super) fn unpatched(pid: Pid, why: &str) -> Obstacle {
    obstacle(
        pid,
        "file",
        format_args!("process {pid}"),
        format!("it would see other device numbers of its files, because {why}"),
        "keep it on this node, or start it with --no-stat-shim if it does not compare those numbers",
    )
}

/// The search in one process. It reads the files, because the memory may have patches already.
pub(super) struct Search<'a> {
    dir: &'a ProcDir,
    rights: Rights,
    bytes_left: u64,
    calls_left: usize,
}

impl<'a> Search<'a> {
    pub fn new(dir: &'a ProcDir, rights: Rights) -> Search<'a> {
        Search {
            dir,
            rights,
            bytes_left: MAX_BYTES,
            calls_left: MAX_CALLS,
        }
    }

    pub fn find(&mut self, code: &Code<'_>) -> io::Result<CallSites> {
        let open = |(start, end): (u64, u64)| {
            let link = self.dir.path(&format!("map_files/{start:x}-{end:x}"));
            fs::open(link, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())
        };
        let path = match open((code.start, code.end)) {
            Ok(path) => path,
            Err(_) => open(self.joined(code)?)?,
        };
        let stat = fs::statx(
            &path,
            "",
            AtFlags::EMPTY_PATH | AtFlags::STATX_DONT_SYNC,
            StatxFlags::BASIC_STATS,
        )?;
        // The program may run, and may have mapped a device there by now.
        if !FileType::from_raw_mode(stat.stx_mode.into()).is_file() {
            return Err(io::ErrorKind::NotFound.into());
        }
        let length = (code.end - code.start).min(stat.stx_size.saturating_sub(code.offset));
        let key = [
            self.rights.user.into(),
            fs::makedev(stat.stx_dev_major, stat.stx_dev_minor),
            stat.stx_ino,
            stat.stx_size,
            stat.stx_mtime.tv_sec as u64,
            stat.stx_ctime.tv_sec as u64,
            stat.stx_ctime.tv_nsec.into(),
            code.offset,
            length,
        ];
        if let Some(known) = lock(&REMEMBERED).get(&key) {
            return Ok(known.clone());
        }
        // NFS may refuse root, and a user may execute what only root can read.
        let read = || reopen(&path, OFlags::RDONLY);
        let file = self.rights.lend(read)?.or_else(|_| read())?;
        let found = self.decode(&file.into(), code.offset, length)?;
        let mut all = lock(&REMEMBERED);
        if all
            .values()
            .map(|it| 1 + it.detours.len() + it.missed.len())
            .sum::<usize>()
            >= MAX_REMEMBERED
        {
            all.clear();
        }
        all.insert(key, found.clone());
        Ok(found)
    }

    /// The kernel can join mappings of a blank that were apart in its process.
    fn joined(&self, code: &Code<'_>) -> io::Result<(u64, u64)> {
        let all = maps::parse(&self.dir.bytes("maps")?)?;
        let around = all.iter().find(|it| it.start <= code.start && code.end <= it.end);
        around
            .map(|it| (it.start, it.end))
            .ok_or(io::ErrorKind::NotFound.into())
    }

    fn decode(&mut self, file: &File, offset: u64, length: u64) -> io::Result<CallSites> {
        let too_much = || io::Error::other("the process has too much code");
        self.bytes_left = self.bytes_left.checked_sub(length).ok_or_else(too_much)?;
        let (mut found, mut piece, length) = (CallSites::default(), Vec::new(), length as usize);
        for at in (0..length).step_by(PIECE_BYTES) {
            let start = at.saturating_sub(MARGIN);
            piece.resize(length.min(at + PIECE_BYTES + MARGIN) - start, 0);
            file.read_exact_at(&mut piece, offset + start as u64)?;
            let part = at - start..at - start + PIECE_BYTES;
            found
                .search(&piece, start as u64, part, &mut self.calls_left)
                .ok_or_else(too_much)?;
        }
        Ok(found)
    }
}
