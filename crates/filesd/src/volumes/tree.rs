//! Reads the names and properties of a volume's files, or of a copy's. No link is followed, and no mount is entered.
//!
//! The volume of a user other than root has only that user's files. So whatever is read or written there, the user could too.

pub(super) mod protections;

use super::steps::{FileProperties, Shape, Spot};
use dunlin_files::local::{Inode, is_reserved, link_of, stat_at};
use dunlin_files::wire::FileTime;
use rustix::fs::{self, AtFlags, CWD, FileType, Gid, Mode, OFlags, ResolveFlags, Statx, Timespec, Timestamps, Uid};
use rustix::io::Errno;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::io;
use std::os::fd::OwnedFd;

/// The limits for the names of a volume, and for their paths together. Each is in memory during a copy.
pub(super) const MAX_NAMES: usize = 2_000_000;
const MAX_PATH_BYTES: usize = 256 << 20;
/// The size limit of an attribute's value, and of the list of names. See xattr(7).
const MAX_EXTENDED: usize = 64 << 10;
/// The attributes that stay on their disk. Each machine labels its files by its own policy. XFS shows each ACL under a second
/// name, which another file system would keep after the ACL has changed.
const OF_DISK: [&[u8]; 4] = [
    b"security.selinux",
    b"trusted.SGI_ACL_FILE",
    b"trusted.SGI_ACL_DEFAULT",
    STATE_ATTRIBUTE.as_bytes(),
];
/// It has the [state](super::disk) of a volume.
pub(super) const STATE_ATTRIBUTE: &str = "trusted.dunlin.volume";
/// How the attributes begin that only tell one kind of file system how to store a file.
const HINTS: [&[u8]; 3] = [b"btrfs.", b"bcachefs.", b"bcachefs_effective."];

/// What stat(2) shows of a file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Look {
    pub shape: Shape,
    pub size: u64,
    /// The bytes that it takes on the disk.
    pub taken: u64,
    pub links: u32,
    pub modified: FileTime,
    pub changed: FileTime,
    pub is_protected: bool,
}

impl Look {
    /// For a file of which no more is known.
    pub fn of(shape: Shape) -> Look {
        Look {
            shape,
            size: 0,
            taken: 0,
            links: 0,
            modified: (0, 0),
            changed: (0, 0),
            is_protected: false,
        }
    }
}

/// Each name has an entry in `files`.
#[derive(Debug, Clone, Default)]
pub(super) struct Inventory {
    pub names: BTreeMap<Spot, Inode>,
    pub files: HashMap<Inode, Look>,
}

impl Inventory {
    /// The name is left out if its inode was another type of file a moment ago.
    pub fn add(&mut self, spot: Spot, file: Inode, look: Look) -> bool {
        let fits = self.files.entry(file).or_insert_with(|| look.clone()).shape == look.shape;
        self.names.extend(fits.then_some((spot, file)));
        fits
    }

    pub fn has_directory(&self, spot: &Spot) -> bool {
        self.names
            .get(spot)
            .is_some_and(|file| self.files[file].shape == Shape::Directory)
    }

    /// All names at any depth in a directory other than the top.
    pub fn below(&self, directory: &Spot) -> impl Iterator<Item = &Spot> {
        let range = match directory {
            // `0` is the byte after `/`.
            Spot::Named(path) => Some([b"/", b"0"].map(|end| Spot::Named([&path[..], &end[..]].concat()))),
            Spot::Spare(_) => None,
        };
        range
            .into_iter()
            .flat_map(|[from, to]| self.names.range(from..to))
            .map(|it| it.0)
    }

    /// The names of the files that also have a name elsewhere.
    pub fn linked_outside(&self) -> Vec<Spot> {
        let mut inside = HashMap::<_, u32>::new();
        for file in self.names.values() {
            *inside.entry(file).or_default() += 1;
        }
        let has_more = |file| self.files[file].shape != Shape::Directory && self.files[file].links > inside[file];
        let found = self.names.iter().filter(|(_, file)| has_more(file));
        found.map(|(spot, _)| spot.clone()).collect()
    }

    pub fn taken(&self) -> u64 {
        self.files.values().map(|it| it.taken).sum()
    }
}

/// A directory with the files of one user.
#[derive(Clone, Copy)]
pub(super) struct Tree<'a> {
    pub top: &'a OwnedFd,
    pub user: u32,
}

/// Whether an error means that a name has just changed.
pub(super) fn has_vanished(error: &io::Error) -> bool {
    matches!(
        Errno::from_io_error(error),
        Some(Errno::NOENT | Errno::NOTDIR | Errno::LOOP)
    )
}

pub(super) fn reopen(file: &OwnedFd, how: OFlags) -> io::Result<OwnedFd> {
    Ok(fs::open(
        link_of(file),
        how | OFlags::NOATIME | OFlags::NONBLOCK | OFlags::CLOEXEC,
        Mode::empty(),
    )?)
}

pub(super) fn names_in(directory: &OwnedFd) -> io::Result<Vec<Vec<u8>>> {
    let entries = fs::Dir::new(reopen(directory, OFlags::DIRECTORY)?)?;
    let mut names = entries
        .map(|entry| Ok(entry?.file_name().to_bytes().to_vec()))
        .collect::<io::Result<Vec<_>>>()?;
    names.retain(|name| !matches!(&name[..], b"." | b".."));
    Ok(names)
}

impl Tree<'_> {
    /// With O_PATH.
    pub fn open(self, path: &[u8]) -> io::Result<(OwnedFd, Statx)> {
        let how = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS | ResolveFlags::NO_XDEV;
        let file = match fs::openat2(
            self.top,
            if path.is_empty() { b"." } else { path },
            how,
            Mode::empty(),
            resolve,
        ) {
            Err(Errno::XDEV) => return Err(io::Error::other("another file system is mounted there")),
            opened => opened?,
        };
        let stat = stat_at(&file, b"")?;
        self.check_owner(stat.stx_uid).map(|()| (file, stat))
    }

    pub fn check_owner(self, owner: u32) -> io::Result<()> {
        match self.user == 0 || owner == self.user {
            true => Ok(()),
            false => Err(io::Error::other(format!(
                "it belongs to user {owner}, and the volume to user {}",
                self.user
            ))),
        }
    }

    pub fn look(self, directory: &OwnedFd, name: &[u8]) -> io::Result<(Inode, Look)> {
        let stat = stat_at(directory, name)?;
        self.check_owner(stat.stx_uid)?;
        let look = Look {
            shape: match FileType::from_raw_mode(stat.stx_mode.into()) {
                FileType::Directory => Shape::Directory,
                FileType::RegularFile => Shape::Regular,
                FileType::Symlink => match fs::readlinkat(directory, name, Vec::new()) {
                    Err(Errno::INVAL) => return Err(Errno::NOENT.into()),
                    target => Shape::Symlink(target?.into_bytes()),
                },
                kind => Shape::Special(
                    kind.as_raw_mode(),
                    fs::makedev(stat.stx_rdev_major, stat.stx_rdev_minor),
                ),
            },
            size: stat.stx_size,
            taken: stat.stx_blocks * 512,
            links: stat.stx_nlink,
            modified: (stat.stx_mtime.tv_sec, stat.stx_mtime.tv_nsec),
            changed: (stat.stx_ctime.tv_sec, stat.stx_ctime.tv_nsec),
            is_protected: protection_of(&stat) != 0,
        };
        Ok((Inode::of(&stat), look))
    }

    /// The file that has a name now, with O_PATH.
    pub fn find(self, spot: &Spot) -> io::Result<Option<(OwnedFd, Inode, Look)>> {
        let Spot::Named(path) = spot else { return Ok(None) };
        let found = match self.open(path) {
            Err(error) if has_vanished(&error) => return Ok(None),
            opened => opened?.0,
        };
        let (file, look) = self.look(&found, b"")?;
        Ok(Some((found, file, look)))
    }

    /// Lists all files. `enters` gets each directory before it is read, and returns whether to go on.
    pub fn scan(self, mut enters: impl FnMut(&OwnedFd) -> io::Result<bool>) -> io::Result<Inventory> {
        self.scan_paths(|directory, _| enters(directory))
    }

    /// The same, with the path of each directory.
    pub fn scan_paths(self, mut enters: impl FnMut(&OwnedFd, &[u8]) -> io::Result<bool>) -> io::Result<Inventory> {
        let (mut all, mut unread, mut path_bytes) = (Inventory::default(), vec![Vec::new()], 0);
        let (top, look) = self.look(self.top, b"").map_err(|error| Spot::TOP.blame(error))?;
        all.add(Spot::TOP, top, look);
        while let Some(above) = unread.pop() {
            let directory = match self.open(&above).and_then(|(it, _)| reopen(&it, OFlags::DIRECTORY)) {
                Err(error) if has_vanished(&error) => continue,
                opened => opened.map_err(|error| Spot::Named(above.clone()).blame(error))?,
            };
            if !enters(&directory, &above)? {
                break;
            }
            for name in names_in(&directory)? {
                let path = match above.is_empty() {
                    true if is_reserved(&name) => continue,
                    true => name.clone(),
                    false => [&above[..], b"/", &name].concat(),
                };
                let spot = Spot::Named(path.clone());
                let (file, look) = match self.look(&directory, &name) {
                    Err(error) if has_vanished(&error) => continue,
                    found => found.map_err(|error| spot.blame(error))?,
                };
                path_bytes += path.len() + look.shape.target().len();
                if all.names.len() >= MAX_NAMES || path_bytes > MAX_PATH_BYTES {
                    let most = MAX_PATH_BYTES >> 20;
                    return Err(io::Error::other(format!(
                        "it has more than {MAX_NAMES} names, or {most} MiB of paths"
                    )));
                }
                let is_directory = look.shape == Shape::Directory;
                unread.extend((all.add(spot, file, look) && is_directory).then_some(path));
            }
        }
        Ok(all)
    }
}

fn extended_names(link: &str) -> io::Result<Vec<Vec<u8>>> {
    let mut list = Vec::with_capacity(MAX_EXTENDED);
    match fs::listxattr(link, rustix::buffer::spare_capacity(&mut list)) {
        Ok(_) | Err(Errno::OPNOTSUPP) => {}
        Err(error) => return Err(error.into()),
    }
    let names = list
        .split(|byte| *byte == 0)
        .filter(|name| !name.is_empty() && !OF_DISK.contains(name));
    Ok(names.map(<[u8]>::to_vec).collect())
}

pub(super) fn properties_of(file: &OwnedFd) -> io::Result<FileProperties> {
    let (link, stat, mut extended) = (link_of(file), stat_at(file, b"")?, Vec::new());
    for name in extended_names(&link)? {
        let mut value = vec![0; MAX_EXTENDED];
        match fs::getxattr(&link, &name[..], &mut value[..]) {
            Err(Errno::NODATA) => {}
            length => extended.push((name, value[..length?].to_vec())),
        }
    }
    Ok(FileProperties {
        changed: None,
        owner: (stat.stx_uid, stat.stx_gid),
        mode: stat.stx_mode.into(),
        times: [stat.stx_atime, stat.stx_mtime].map(|time| (time.tv_sec, time.tv_nsec)),
        extended,
        protection: protection_of(&stat),
    })
}

fn check_extended(name: &[u8], changed: rustix::io::Result<()>) -> io::Result<()> {
    if HINTS.iter().any(|start| name.starts_with(start)) {
        return Ok(());
    }
    changed.map_err(|error| io::Error::other(format!("its attribute {}: {error}", String::from_utf8_lossy(name))))
}

/// FS_IMMUTABLE_FL and FS_APPEND_FL, which statx(2) shows with the same bits.
fn protection_of(stat: &Statx) -> u32 {
    (stat.stx_attributes & (fs::StatxAttributes::IMMUTABLE | fs::StatxAttributes::APPEND)).bits() as u32
}

/// Whether a file has these properties, but for its time of access.
pub(super) fn is_like(file: &OwnedFd, wanted: &FileProperties) -> io::Result<bool> {
    let found = properties_of(file)?;
    Ok(found.times[1] == wanted.times[1] && has_rights_of(&found, wanted))
}

/// Whether two files have the same owner, mode and extended attributes.
pub(super) fn has_rights_of(one: &FileProperties, other: &FileProperties) -> bool {
    let extended = |properties: &FileProperties| {
        let all = properties.extended.iter();
        BTreeSet::from_iter(
            all.filter(|(name, _)| !HINTS.iter().any(|start| name.starts_with(start)))
                .cloned(),
        )
    };
    (one.owner, one.mode) == (other.owner, other.mode) && extended(one) == extended(other)
}

/// The owner comes first, because chown(2) clears set-user-ID bits and capabilities.
pub(super) fn set_properties(file: &OwnedFd, wanted: &FileProperties) -> io::Result<()> {
    let (link, (user, group)) = (link_of(file), wanted.owner);
    fs::chownat(
        file,
        "",
        Some(Uid::from_raw_unchecked(user)),
        Some(Gid::from_raw_unchecked(group)),
        AtFlags::EMPTY_PATH,
    )?;
    for name in extended_names(&link)? {
        match fs::removexattr(&link, &name[..]) {
            Err(Errno::NODATA) => {}
            removed => check_extended(&name, removed)?,
        }
    }
    for (name, value) in &wanted.extended {
        let set = fs::setxattr(&link, &name[..], value, fs::XattrFlags::empty());
        check_extended(name, set)?;
    }
    if FileType::from_raw_mode(wanted.mode) != FileType::Symlink {
        fs::chmod(&link, Mode::from_raw_mode(wanted.mode))?;
    }
    let [last_access, last_modification] = wanted.times.map(|(tv_sec, nanoseconds)| Timespec {
        tv_sec,
        tv_nsec: nanoseconds.into(),
    });
    Ok(fs::utimensat(
        CWD,
        &link,
        &Timestamps {
            last_access,
            last_modification,
        },
        AtFlags::empty(),
    )?)
}

/// Reads up to `length` bytes. There are fewer only at the end of the file.
pub(super) fn read_at(file: &OwnedFd, offset: u64, length: u64) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::with_capacity(length as usize);
    while bytes.len() < length as usize {
        let at = offset + bytes.len() as u64;
        if rustix::io::pread(file, rustix::buffer::spare_capacity(&mut bytes), at)? == 0 {
            break;
        }
    }
    bytes.truncate(length as usize);
    Ok(bytes)
}
