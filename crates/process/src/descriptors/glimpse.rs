//! Reads a descriptor table from /proc, without opening any descriptor.

use dunlin_sys::description_locks::served;
use dunlin_sys::holders::TableEntry;
use dunlin_sys::procfs::fdinfo::FdInfo;
use dunlin_sys::procfs::{Descriptors, ProcDir};
use rustix::fs::FileType;
use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::path::PathBuf;
use std::sync::{PoisonError, RwLock};

const O_ACCMODE: u32 = 0o3;

/// What /proc shows about one descriptor. It is cheap to read, and enough to notice most changes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Glimpse {
    /// Its number in the table.
    pub number: i32,
    /// Its link in /proc/PID/fd.
    pub link: PathBuf,
    /// Its file in /proc/PID/fdinfo.
    pub info: FdInfo,
    /// The lines of fdinfo that change only if a program changes the description.
    pub steady: String,
}

impl Glimpse {
    /// Reads one descriptor. `None` if it was closed meanwhile, which cannot happen during a freeze.
    pub fn of(dir: &ProcDir, number: i32) -> io::Result<Option<Glimpse>> {
        let (Ok(link), Ok(text)) = (dir.link(&format!("fd/{number}")), dir.text(&format!("fdinfo/{number}"))) else {
            return Ok(None);
        };
        Glimpse::from_texts(number, link, &text)?
            .with_served_locks(dir)
            .map(Some)
    }

    /// Adds the locks that the shm service keeps.
    fn with_served_locks(mut self, dir: &ProcDir) -> io::Result<Glimpse> {
        let lines = served::lines(dir, self.number, &self.link)?;
        self.info.locks.extend(FdInfo::parse(&lines)?.locks);
        self.steady += &lines;
        Ok(self)
    }

    /// Like [`Glimpse::of`], but faster for a table with many descriptors.
    fn at(
        table: &Descriptors,
        number: i32,
        (earlier, infos): (&[Glimpse], &[File]),
        buffer: &mut Vec<u8>,
    ) -> io::Result<Option<Glimpse>> {
        let at = earlier.binary_search_by_key(&number, Glimpse::number).ok();
        let is_read = at
            .and_then(|at| infos.get(at))
            .is_some_and(|info| Descriptors::read_info(info, buffer).is_ok());
        if !is_read && table.info_into(number, buffer).is_err() {
            return Ok(None);
        }
        let now = Glimpse::from_texts(number, PathBuf::new(), &String::from_utf8_lossy(buffer))?;
        // The link of a socket only repeats its inode, which fdinfo shows.
        let link = match at.map(|at| &earlier[at]) {
            Some(known) if known.steady == now.steady && known.is_socket() => Some(known.link.clone()),
            _ => table.link(number).ok(),
        };
        Ok(link.map(|link| Glimpse { link, ..now }))
    }

    /// Whether link and fdinfo are those of one socket. A running program can replace a descriptor between the two reads.
    fn is_socket(&self) -> bool {
        let inode = self
            .link
            .to_str()
            .and_then(|link| link.strip_prefix("socket:[")?.strip_suffix(']'));
        inode.is_some() && inode == self.line("ino:").and_then(|line| line.split_ascii_whitespace().nth(1))
    }

    fn from_texts(number: i32, link: PathBuf, text: &str) -> io::Result<Glimpse> {
        let info = FdInfo::parse(text)?;
        let passes = |line: &&str| {
            !["pos:", "flags:", "ticks:", "it_value:"]
                .iter()
                .any(|key| line.starts_with(key))
        };
        let mut steady = String::with_capacity(text.len());
        steady.extend(text.split_inclusive('\n').filter(passes));
        Ok(Glimpse {
            number,
            link,
            info,
            steady,
        })
    }

    /// Whether both may belong to the same description.
    pub(crate) fn is_like(&self, other: &Glimpse) -> bool {
        // The name is not enough: two nameless files can share it, and after a rename another file can have it.
        let same = |key: &str| self.line(key) == other.line(key);
        let access = |glimpse: &Glimpse| glimpse.info.flags & O_ACCMODE;
        self.link == other.link
            && access(self) == access(other)
            && (self.steady == other.steady || same("ino:") && same("eventfd-id:"))
    }

    /// Whether the name belongs to exactly one description, in all processes.
    pub(crate) fn names_one(&self) -> bool {
        self.link.as_os_str().as_encoded_bytes().starts_with(b"socket:") || self.steady.contains("\neventfd-id:")
    }

    /// The line of fdinfo that begins with `key`.
    fn line(&self, key: &str) -> Option<&str> {
        self.steady.lines().find(|line| line.starts_with(key))
    }
}

impl Glimpse {
    /// The descriptor's number.
    pub fn number(&self) -> i32 {
        self.number
    }

    /// The target of the descriptor's link in /proc.
    pub fn link(&self) -> &std::path::Path {
        &self.link
    }

    /// The inode number of its file.
    pub fn inode(&self) -> Option<u64> {
        self.line("ino:")?.split_ascii_whitespace().nth(1)?.parse().ok()
    }

    /// The file offset.
    pub fn position(&self) -> u64 {
        self.info.position
    }
}

/// Whether a link in /proc leads to a unix socket.
pub fn is_unix_socket(link: &std::path::Path) -> bool {
    let mut protocol = [0u8; 32];
    rustix::fs::getxattr(link, "system.sockprotoname", &mut protocol).is_ok() && protocol.starts_with(b"UNIX")
}

/// Reads all descriptors of a process.
pub fn glimpse(dir: &ProcDir) -> io::Result<Vec<Glimpse>> {
    glimpse_after(dir, &[], &[])
}

/// Like [`glimpse`], but faster for sockets that an `earlier` call has seen. `infos` are the open fdinfo files of
/// the first descriptors of that call.
pub(super) fn glimpse_after(dir: &ProcDir, earlier: &[Glimpse], infos: &[File]) -> io::Result<Vec<Glimpse>> {
    read(dir, dir.numbers("fd")?, earlier, infos)
}

/// The files that a round has seen in /proc, by the tags of their names. Stopped processes keep them open, so no tag gets
/// another meaning in a freeze.
#[derive(Default)]
pub(super) struct Glimpsed(RwLock<BTreeMap<[u64; 2], Glimpse>>);

impl Glimpsed {
    /// Like [`glimpse_after`] for a process with this table, but reads each file once for all processes.
    /// `None` if all is as it was `earlier`.
    pub fn of(
        &self,
        dir: &ProcDir,
        table: &[TableEntry],
        earlier: &[Glimpse],
        infos: &[File],
    ) -> io::Result<Option<Vec<Glimpse>>> {
        let (mut known, mut unseen) = (Vec::with_capacity(table.len()), Vec::new());
        let mut is_same = table.iter().map(|it| it.number).eq(earlier.iter().map(Glimpse::number));
        let names = self.0.read().unwrap_or_else(PoisonError::into_inner);
        for (at, entry) in table.iter().enumerate() {
            let Some(seen) = names.get(&entry.name).filter(|_| !entry.may_have_locks) else {
                unseen.push(entry.number);
                continue;
            };
            is_same = is_same
                && earlier[at].info == info_of(entry)
                && (earlier[at].link.as_os_str(), &earlier[at].steady) == (seen.link.as_os_str(), &seen.steady);
            known.push(entry);
        }
        drop(names);
        let mut all = read(dir, unseen, earlier, infos)?;
        for glimpse in &all {
            let at = table.partition_point(|it| it.number < glimpse.number);
            is_same = is_same && earlier[at] == *glimpse;
            if is_plain(&table[at], glimpse) {
                let mut names = self.0.write().unwrap_or_else(PoisonError::into_inner);
                names.insert(table[at].name, glimpse.clone());
            }
        }
        if is_same && all.len() + known.len() == table.len() {
            return Ok(None);
        }
        let names = self.0.read().unwrap_or_else(PoisonError::into_inner);
        all.extend(known.into_iter().map(|entry| Glimpse {
            number: entry.number,
            info: info_of(entry),
            ..names[&entry.name].clone()
        }));
        all.sort_by_key(Glimpse::number);
        Ok(Some(all))
    }
}

fn info_of(entry: &TableEntry) -> FdInfo {
    FdInfo {
        position: entry.position,
        flags: entry.flags,
        locks: Vec::new(),
    }
}

/// Whether all that /proc shows beyond the entry belongs to the file. Devices and anonymous inodes show more, and
/// the kernel does not know the locks of /dev/shm.
fn is_plain(entry: &TableEntry, glimpse: &Glimpse) -> bool {
    let is_file = matches!(entry.kind, FileType::RegularFile | FileType::Directory)
        && glimpse.link.is_absolute()
        && !glimpse.link.starts_with("/dev/shm");
    // A device that has lines of its own is not the null device, whatever its name.
    let is_null = glimpse.link.as_os_str() == "/dev/null" && glimpse.steady.lines().count() == 2;
    (is_file || is_null || matches!(entry.kind, FileType::Socket | FileType::Fifo)) && glimpse.info == info_of(entry)
}

fn read(dir: &ProcDir, mut numbers: Vec<i32>, earlier: &[Glimpse], infos: &[File]) -> io::Result<Vec<Glimpse>> {
    if numbers.is_empty() {
        return Ok(Vec::new());
    }
    let table = dir.descriptors()?;
    let parts = crate::parallel::map_parts(&mut numbers, |part| -> io::Result<Vec<Glimpse>> {
        let mut buffer = Vec::new();
        let each = part
            .iter()
            .map(|number| Glimpse::at(&table, *number, (earlier, infos), &mut buffer).transpose());
        each.flatten().map(|it| it?.with_served_locks(dir)).collect()
    })?;
    Ok(parts.into_iter().flatten().collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Read;
    use std::process::{Command, Stdio};

    #[test]
    fn the_kernels_table_gives_what_proc_shows() {
        let script = "import fcntl, os, select, socket, sys; \
                      files = [os.open(os.__file__, os.O_NONBLOCK * (n % 2)) for n in range(500)]; \
                      [(os.lseek(fd, fd, 0), os.set_inheritable(fd, fd % 3 == 0)) for fd in files]; \
                      locked = os.memfd_create('locked'); fcntl.flock(locked, fcntl.LOCK_EX); \
                      more = open(f'/proc/self/fd/{locked}'), os.pipe(), socket.socketpair(), select.epoll(), os.eventfd(7); \
                      os.write(1, b'x'); os.read(0, 1)";
        let mut child = Command::new("/usr/bin/python3")
            .args(["-c", script])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        child.stdout.take().unwrap().read_exact(&mut [0]).unwrap();
        let (host, seen) = (child.id() as i32, Glimpsed::default());
        let (dir, table) = (ProcDir::process(host), dunlin_sys::holders::table(host).unwrap());
        let (right, found) = (
            glimpse(&dir).unwrap(),
            [(); 2].map(|()| seen.of(&dir, &table, &[], &[]).unwrap().unwrap()),
        );
        let mut older = right.clone();
        older[100].info.position += 1;
        let compared = [&right, &older].map(|earlier| seen.of(&dir, &table, earlier, &[]).unwrap());
        child.wait().unwrap();
        assert_eq!(compared, [None, Some(right.clone())]);
        assert!(seen.0.read().unwrap().values().any(|it| it.link.ends_with("os.py")));
        assert_eq!(found, [right.clone(), right]);
    }
}
