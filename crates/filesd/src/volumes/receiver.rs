//! Carries out the steps of a volume's owner on the copy in the directory here.

use super::cache::read_ahead;
use super::content::digest;
use super::dirt::BLOCK;
use super::disk::{Disk, SPARE};
use super::packing::Unpacker;
use super::steps::{CopyStep, FileProperties, HeldFile, MAX_COMPARED, Receipt, Shape, Spot};
use super::tree::protections::{self, Protections};
use super::tree::{Inventory, Tree, is_like, properties_of, read_at, reopen, set_properties};
use super::writeback::Writeback;
use crate::server::{Numbering, Server, Staged};
use dunlin_files::local::{Inode, is_reserved, link_of, stat_at};
use dunlin_files::wire::{FileTime, MAX_FRAME};
use dunlin_proto::frame;
use dunlin_sys::mutex::lock;
use dunlin_sys::rights::Rights;
use dunlin_transport::Channel;
use rustix::fs::{self, AtFlags, CWD, FallocateFlags, FileType, Mode, OFlags, Statx};
use rustix::io::Errno;
use rustix::thread::CapabilitySet;
use rustix::time::{ClockId, clock_gettime};
use std::collections::{HashMap, HashSet};
use std::fs::File;
use std::io::{self, Write};
use std::os::fd::OwnedFd;
use std::os::unix::fs::FileExt;
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// How many names one receipt has. Each may have a path and a target of the greatest length.
const NAMES_AT_ONCE: usize = 100;

/// How many files [`Arrived::unnamed`] lists.
pub(super) const MOST_UNNAMED: usize = 1 << 14;
/// For so many seconds, a new ctime of the top counts as that of storing the state.
const STORED_WITHIN: i64 = 5;

/// What the daemon must know of a copy, for the processes that arrive with it.
pub(super) struct Arrived {
    pub numbering: Arc<Numbering>,
    /// The inode numbers of the files that have lost a name. A descriptor that was opened by that name is stale.
    pub unnamed: Mutex<HashSet<u64>>,
}

pub(super) struct Receiver<'a> {
    disk: &'a Disk,
    arrived: &'a Arrived,
    /// `None` while the copy is whole.
    spare: Option<OwnedFd>,
    /// Spare files of O_TMPFILE. Only those can get a name after they have had none.
    nameless: HashMap<Spot, OwnedFd>,
    /// The last spot that a step has named.
    spot: Spot,
    selected: Option<OwnedFd>,
    /// The properties of the top, with its number. It gets them only when it is unveiled.
    top: Option<(FileProperties, u64)>,
    is_unveiled: bool,
    protections: Protections,
    /// The files that get those, with their numbers and their original ctimes.
    protected: HashMap<Inode, (Spot, u64, FileTime)>,
    /// The latest ctime that the copy has got.
    latest: FileTime,
    staged: HashMap<HeldFile, Staged>,
    unpacker: Unpacker,
    writeback: Writeback,
}

pub(super) fn tell(channel: &mut Channel, receipt: &Receipt) -> io::Result<()> {
    channel.write_all(&frame::encode_within(receipt, MAX_FRAME)?)?;
    channel.flush()
}

fn tell_names(channel: &mut Channel, all: &Inventory) -> io::Result<()> {
    let names = all
        .names
        .iter()
        .map(|(spot, file)| (spot.clone(), *file, all.files[file].shape.clone()));
    for some in Vec::from_iter(names).chunks(NAMES_AT_ONCE) {
        tell(channel, &Receipt::Has(some.to_vec()))?;
    }
    tell(channel, &Receipt::Done)
}

impl<'a> Receiver<'a> {
    /// The old copy must be [placed](Disk::place).
    pub fn new(disk: &'a Disk, arrived: &'a Arrived) -> io::Result<Receiver<'a>> {
        Ok(Receiver {
            disk,
            arrived,
            spare: Some(disk.aside(SPARE)?),
            nameless: HashMap::new(),
            spot: Spot::TOP,
            selected: None,
            top: None,
            is_unveiled: false,
            protections: Protections::new(),
            protected: HashMap::new(),
            latest: (0, 0),
            staged: HashMap::new(),
            unpacker: Unpacker::default(),
            writeback: Writeback::new(disk.tree().top),
        })
    }

    /// Answers [`CopyStep::Begin`].
    pub fn tell_of_old_copy(&mut self, channel: &mut Channel, taken: u64) -> io::Result<()> {
        let mut old = self.tree().scan(|_| Ok(true))?;
        protections::lift_all(self.tree(), &old)?;
        // The copy is changed in place, which must not reach a backup that `cp -l` has made.
        for spot in old.linked_outside() {
            self.remove(&spot)?;
            old.names.remove(&spot).map(|file| old.files.remove(&file));
        }
        self.disk.check_room(taken, old.taken())?;
        tell_names(channel, &old)
    }

    /// Carries out steps, and returns the first one that concerns the state of the volume. `server` takes over the clients.
    pub fn receive(&mut self, channel: &mut Channel, server: &Server) -> io::Result<CopyStep> {
        loop {
            let step = self.rights().lend(|| self.copy_files(channel))?;
            match step.map_err(|error| self.spot.blame(error))? {
                CopyStep::Unveil => {
                    self.is_unveiled = true;
                    self.finish_top()?;
                }
                step @ (CopyStep::Inherit(_) | CopyStep::Stage(..) | CopyStep::InheritStaged) => {
                    self.take_over(step, server).map_err(|error| self.spot.blame(error))?;
                }
                other => return Ok(other),
            }
        }
    }

    /// The first step after [`Receiver::seal`].
    pub fn next_step(&mut self, channel: &mut Channel) -> io::Result<CopyStep> {
        self.unpacker.next(channel)
    }

    /// Makes the copy ready for programs. It is durable, but for the changes of its top, which the state's sync covers.
    pub fn seal(&mut self) -> io::Result<()> {
        self.writeback.sync(self.disk.tree().top)?;
        self.spare = None;
        self.disk.tidy()?;
        self.finish_top()?;
        protections::apply(self.tree(), &self.protections)?;
        for (file, (spot, number, original)) in &self.protected {
            if let Some((.., look)) = self.tree().find(spot)?.filter(|(_, found, _)| found == file) {
                self.arrived
                    .numbering
                    .inherit(*file, *number, look.changed..=look.changed, *original);
            }
        }
        outlast(self.latest);
        Ok(())
    }

    /// Undoes that.
    pub fn reopen(&mut self) -> io::Result<()> {
        if !self.protections.is_empty() {
            protections::lift_all(self.tree(), &self.tree().scan(|_| Ok(true))?)?;
        }
        self.staged.clear();
        self.spare = Some(self.disk.aside(SPARE)?);
        Ok(())
    }

    fn finish_top(&mut self) -> io::Result<()> {
        let Some((properties, number)) = self.top.as_ref().filter(|_| self.is_unveiled) else {
            return Ok(());
        };
        let top = self.tree().top;
        set_properties(top, properties)?;
        let stat = stat_at(top, b"")?;
        let (seconds, rest) = (stat.stx_ctime.tv_sec, stat.stx_ctime.tv_nsec);
        let own = (seconds, rest)..=(seconds + STORED_WITHIN, rest);
        self.arrived
            .numbering
            .inherit(Inode::of(&stat), *number, own, properties.changed.unwrap_or_default());
        Ok(())
    }

    /// Carries out a step about what the clients hold.
    fn take_over(&mut self, step: CopyStep, server: &Server) -> Result<(), Errno> {
        let selected = self.selected.as_ref().ok_or(Errno::BADF);
        match step {
            CopyStep::Inherit(holding) => server.inherit(holding, selected),
            CopyStep::Stage(key, holding) => {
                Staged::new(holding, selected?).map(|staged| drop(self.staged.insert(key, staged)))
            }
            CopyStep::InheritStaged => self
                .staged
                .drain()
                .try_for_each(|(_, staged)| server.inherit_staged(staged)),
            _ => Err(Errno::PROTO),
        }
    }

    /// The user's quota holds. The capabilities stand for what an owner could do by chmod(2), and keep a file's group.
    fn rights(&self) -> Rights {
        let of_owner = CapabilitySet::CHOWN | CapabilitySet::DAC_OVERRIDE | CapabilitySet::FSETID;
        let user = self.disk.tree().user;
        Rights {
            user,
            group: 0,
            groups: Vec::new(),
            capabilities: if user == 0 { u64::MAX } else { of_owner.bits() },
        }
    }

    /// Returns the first step that is not about the files.
    fn copy_files(&mut self, channel: &mut Channel) -> io::Result<CopyStep> {
        loop {
            match self.unpacker.next(channel)? {
                CopyStep::Make(spot, shape) => self.make(spot, &shape)?,
                CopyStep::Link(old, new) => {
                    let (file, (directory, name)) = (self.open(&old)?, self.place_of(&new)?);
                    self.writeback.changes(&file)?;
                    fs::linkat(CWD, link_of(&file), directory, name, AtFlags::SYMLINK_FOLLOW)?;
                }
                CopyStep::Remove(spot) => self.remove(&spot)?,
                CopyStep::Select(spot) => {
                    self.spot = spot;
                    self.selected = Some(self.open(&self.spot)?);
                }
                // A layer would copy the file of its image to open it for writing.
                CopyStep::Resize(size) if self.regular()?.1.stx_size == size => {}
                CopyStep::Resize(size) => self.content()?.set_len(size)?,
                CopyStep::Write(offset, bytes) => {
                    let file = self.content()?;
                    file.write_all_at(&bytes, offset)?;
                    self.writeback.wrote(file, offset..offset + bytes.len() as u64)?;
                }
                CopyStep::Punch(offset, length) => {
                    fs::fallocate(
                        self.content()?,
                        FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE,
                        offset,
                        length,
                    )?;
                }
                CopyStep::Digests(offset, length) => {
                    let bytes = read_at(
                        &reopen(self.regular()?.0, OFlags::RDONLY)?,
                        offset,
                        length.min(MAX_COMPARED),
                    )?;
                    let each = bytes
                        .chunks(BLOCK as usize)
                        .flat_map(|block| *blake3::hash(block).as_bytes());
                    tell(channel, &Receipt::Digests(each.collect()))?;
                }
                CopyStep::Cache(offset, length) => {
                    read_ahead(&reopen(self.regular()?.0, OFlags::RDONLY)?, offset, length)?;
                }
                CopyStep::Finish(properties, number) => self.finish(properties, number)?,
                CopyStep::List => tell_names(channel, &self.tree().scan(|_| Ok(true))?)?,
                CopyStep::Describe => tell(channel, &self.describe()?)?,
                CopyStep::BeginSync => self.writeback.sync(self.disk.tree().top)?,
                CopyStep::Check => tell(channel, &Receipt::Done)?,
                CopyStep::Sync => {
                    self.writeback.sync(self.disk.tree().top)?;
                    tell(channel, &Receipt::Done)?;
                }
                CopyStep::Unstage(key) => drop(self.staged.remove(&key)),
                other => return Ok(other),
            }
        }
    }

    /// Each change of a file ends with this step.
    fn finish(&mut self, properties: FileProperties, number: u64) -> io::Result<()> {
        let selected = self.selected.as_ref().ok_or(Errno::BADF)?;
        self.tree().check_owner(properties.owner.0)?;
        self.writeback.changes(selected)?;
        if self.spot != Spot::TOP && !(self.disk.is_layer && is_like(selected, &properties)?) {
            set_properties(selected, &properties)?;
        }
        let stat = stat_at(selected, b"")?;
        let file = Inode::of(&stat);
        let own = (stat.stx_ctime.tv_sec, stat.stx_ctime.tv_nsec);
        let original = properties.changed.unwrap_or(own);
        self.latest = self.latest.max(own);
        self.arrived.numbering.inherit(file, number, own..=own, original);
        if properties.protection == 0 {
            self.protections.remove(&file.1);
            self.protected.remove(&file);
        } else {
            self.protections.insert(file.1, properties.protection);
            self.protected.insert(file, (self.spot.clone(), number, original));
        }
        if self.spot == Spot::TOP {
            self.top = Some((properties, number));
            self.finish_top()?;
        }
        Ok(())
    }

    fn describe(&self) -> io::Result<Receipt> {
        let properties = properties_of(self.selected.as_ref().ok_or(Errno::BADF)?)?;
        let hash = |(file, stat): (&OwnedFd, Statx)| digest(&reopen(file, OFlags::RDONLY)?, stat.stx_size);
        Ok(Receipt::Described(
            properties,
            self.regular().ok().map(hash).transpose()?,
        ))
    }

    fn tree(&self) -> Tree<'a> {
        self.disk.tree()
    }

    fn spare(&self) -> io::Result<&OwnedFd> {
        self.spare.as_ref().ok_or(io::ErrorKind::InvalidData.into())
    }

    fn open(&self, spot: &Spot) -> io::Result<OwnedFd> {
        match (spot, self.nameless.get(spot)) {
            (_, Some(file)) => file.try_clone(),
            // The copy is beside the reserved names.
            (Spot::Named(path), _) if !is_plain(path) => Err(io::ErrorKind::InvalidData.into()),
            (Spot::Named(path), _) => Ok(self.tree().open(path)?.0),
            (Spot::Spare(file), _) => Ok(Tree {
                top: self.spare()?,
                ..self.tree()
            }
            .open(&spare_name(*file))?
            .0),
        }
    }

    fn place_of(&mut self, spot: &Spot) -> io::Result<(OwnedFd, Vec<u8>)> {
        (self.spot, self.selected) = (spot.clone(), None);
        let (directory, name) = match (spot, spot.split()) {
            (Spot::Spare(file), _) => (self.spare()?.try_clone()?, spare_name(*file)),
            (_, Some((above, name))) if above != Spot::TOP || !is_reserved(name) => (self.open(&above)?, name.into()),
            _ => return Err(io::ErrorKind::InvalidData.into()),
        };
        self.writeback.changes(&directory).map(|()| (directory, name))
    }

    /// The selected file, which must be a regular one.
    fn regular(&self) -> io::Result<(&OwnedFd, Statx)> {
        let selected = self.selected.as_ref().ok_or(Errno::BADF)?;
        let stat = stat_at(selected, b"")?;
        match FileType::from_raw_mode(stat.stx_mode.into()) {
            FileType::RegularFile => Ok((selected, stat)),
            _ => Err(io::ErrorKind::InvalidData.into()),
        }
    }

    fn content(&self) -> io::Result<File> {
        let (selected, stat) = self.regular()?;
        // With CAP_FSETID, the old bits would lend their rights to the new content.
        if Mode::from_raw_mode(stat.stx_mode.into()).intersects(Mode::SUID | Mode::SGID) {
            fs::chmod(link_of(selected), Mode::RWXU)?;
        }
        Ok(reopen(selected, OFlags::RDWR)?.into())
    }

    fn make(&mut self, spot: Spot, shape: &Shape) -> io::Result<()> {
        let ((directory, name), mode) = (self.place_of(&spot)?, Mode::RWXU);
        if let (Spot::Spare(_), Shape::Regular) = (&spot, shape)
            && let Ok(file) = fs::openat(&directory, ".", OFlags::TMPFILE | OFlags::RDWR | OFlags::CLOEXEC, mode)
        {
            self.nameless.insert(spot, file);
            return Ok(());
        }
        Ok(match shape {
            Shape::Directory => fs::mkdirat(directory, name, mode),
            Shape::Regular => fs::mknodat(directory, name, FileType::RegularFile, mode, 0),
            Shape::Symlink(target) => fs::symlinkat(&target[..], directory, name),
            Shape::Special(kind, device) => fs::mknodat(directory, name, FileType::from_raw_mode(*kind), mode, *device),
        }?)
    }

    fn remove(&mut self, spot: &Spot) -> io::Result<()> {
        if self.nameless.remove(spot).is_some() {
            return Ok(());
        }
        let (directory, name) = self.place_of(spot)?;
        let mut unnamed = lock(&self.arrived.unnamed);
        if unnamed.len() <= MOST_UNNAMED {
            unnamed.insert(stat_at(&directory, &name)?.stx_ino);
        }
        Ok(match fs::unlinkat(&directory, &name[..], AtFlags::empty()) {
            Err(Errno::ISDIR) => fs::unlinkat(&directory, &name[..], AtFlags::REMOVEDIR),
            removed => removed,
        }?)
    }
}

/// Returns when each change gets a later ctime than this one. The clock by which Linux stamps files ticks at least every 10 ms.
fn outlast(time: FileTime) {
    const MAX_WAIT_MS: usize = 20;
    let is_over = || {
        let now = clock_gettime(ClockId::RealtimeCoarse);
        (now.tv_sec, now.tv_nsec as u32) > time
    };
    for _ in (0..MAX_WAIT_MS).take_while(|_| !is_over()) {
        std::thread::sleep(Duration::from_millis(1));
    }
}

fn is_plain(path: &[u8]) -> bool {
    let mut names = path.split(|byte| *byte == b'/');
    !names.clone().next().is_some_and(is_reserved) && !names.any(|name| matches!(name, b"." | b".."))
}

fn spare_name(Inode(device, number): Inode) -> Vec<u8> {
    format!("{device}-{number}").into_bytes()
}
