//! Carries out the steps of a volume's owner on the copy that is set aside here.

use super::disk::{COPY, Disk, SPARE};
use super::packing::Unpacker;
use super::steps::{CopyStep, HeldFile, MAX_COMPARED, Receipt, Shape, Spot};
use super::tree::protections::{self, Protections};
use super::tree::{Tree, is_like, read_at, reopen, set_properties};
use super::writeback::Writeback;
use crate::server::{BLOCK, Server, Staged};
use dunlin_files::local::{Inode, is_reserved, link_of, stat_at};
use dunlin_files::wire::MAX_FRAME;
use dunlin_proto::frame;
use dunlin_sys::rights::Rights;
use dunlin_transport::Channel;
use rustix::fs::{self, AtFlags, CWD, FallocateFlags, FileType, Mode, OFlags, Statx};
use rustix::io::Errno;
use rustix::thread::CapabilitySet;
use std::collections::HashMap;
use std::fs::File;
use std::io::{self, Write};
use std::os::fd::OwnedFd;
use std::os::unix::fs::FileExt;

/// How many names one receipt has. Each may have a path and a target of the greatest length.
const NAMES_AT_ONCE: usize = 100;

pub(super) struct Receiver<'a> {
    disk: &'a Disk,
    /// It takes over the clients.
    server: &'a Server,
    copy: OwnedFd,
    spare: OwnedFd,
    /// Spare files of O_TMPFILE. Only those can get a name after they have had none.
    nameless: HashMap<Spot, OwnedFd>,
    /// The last spot that a step has named.
    spot: Spot,
    selected: Option<OwnedFd>,
    /// The inode numbers that programs see, both ways. A file that was removed may be left in one of them.
    numbers: HashMap<Inode, u64>,
    files: HashMap<u64, Inode>,
    protections: Protections,
    staged: HashMap<HeldFile, Staged>,
    unpacker: Unpacker,
    writeback: Writeback,
}

pub(super) fn tell(channel: &mut Channel, receipt: &Receipt) -> io::Result<()> {
    channel.write_all(&frame::encode_within(receipt, MAX_FRAME)?)?;
    channel.flush()
}

impl<'a> Receiver<'a> {
    pub fn new(disk: &'a Disk, server: &'a Server) -> io::Result<Receiver<'a>> {
        disk.check_empty()?;
        disk.keep_others_out()?;
        disk.remove(SPARE)?;
        Ok(Receiver {
            disk,
            server,
            copy: disk.aside(COPY)?,
            spare: disk.aside(SPARE)?,
            nameless: HashMap::new(),
            spot: Spot::TOP,
            selected: None,
            numbers: HashMap::new(),
            files: HashMap::new(),
            protections: Protections::new(),
            staged: HashMap::new(),
            unpacker: Unpacker::default(),
            writeback: Writeback::new(disk.tree().top),
        })
    }

    fn tell_of_old_copy(&mut self, channel: &mut Channel, taken: u64) -> io::Result<()> {
        let mut old = self.tree().scan(|_| Ok(true))?;
        protections::lift_all(self.tree(), &old)?;
        // The copy is changed in place, which must not reach a backup that `cp -l` has made.
        for spot in old.linked_outside() {
            self.remove(&spot)?;
            old.names.remove(&spot).map(|file| old.files.remove(&file));
        }
        self.disk.check_room(taken, old.taken())?;
        let names = old
            .names
            .into_iter()
            .map(|(spot, file)| (spot, file, old.files[&file].shape.clone()));
        for some in Vec::from_iter(names).chunks(NAMES_AT_ONCE) {
            tell(channel, &Receipt::Has(some.to_vec()))?;
        }
        tell(channel, &Receipt::Done)
    }

    /// Answers [`CopyStep::Begin`], and returns when the copy is whole and durable.
    pub fn receive(mut self, channel: &mut Channel, epoch: u64, taken: u64) -> io::Result<()> {
        let had_copy = self.disk.has_copy();
        self.tell_of_old_copy(channel, taken)?;
        loop {
            let step = self.rights().lend(|| self.copy_files(channel))?;
            match step.map_err(|error| self.spot.blame(error))? {
                CopyStep::Approach => {
                    self.disk.place(epoch)?;
                    if self.disk.is_placed() {
                        self.writeback.changes_any();
                    }
                }
                CopyStep::Discard => {
                    if !had_copy {
                        self.disk.remove(COPY)?;
                    }
                    return self
                        .disk
                        .remove(SPARE)
                        .and(Err(io::ErrorKind::ConnectionAborted.into()));
                }
                CopyStep::Seal => break,
                other => self.take_over(other).map_err(|error| self.spot.blame(error))?,
            }
        }
        self.server.table.inherit_numbers(self.numbers, epoch);
        self.disk.remove(SPARE)?;
        if !self.disk.is_placed() {
            self.disk.check_empty()?;
        }
        if self.disk.note_protections(&self.protections)? {
            self.writeback.changes_any();
        }
        self.writeback.sync(&self.copy)
    }

    /// Carries out a step about what the clients hold.
    fn take_over(&mut self, step: CopyStep) -> Result<(), Errno> {
        let top = (self.spot == Spot::TOP).then_some(self.disk.tree().top);
        let selected = top.or(self.selected.as_ref()).ok_or(Errno::BADF);
        match step {
            CopyStep::Inherit(holding) => self.server.inherit(holding, selected),
            CopyStep::Stage(key, holding) => {
                Staged::new(holding, selected?).map(|it| drop(self.staged.insert(key, it)))
            }
            CopyStep::InheritStaged => self.staged.drain().try_for_each(|it| self.server.inherit_staged(it.1)),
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
                    self.selected = Some(match self.spot == Spot::TOP {
                        true => self.copy.try_clone()?,
                        false => self.open(&self.spot)?,
                    });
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
                CopyStep::Finish(properties, number) => {
                    let selected = self.selected.as_ref().ok_or(Errno::BADF)?;
                    self.tree().check_owner(properties.owner.0)?;
                    // Each change of content ends with this step.
                    self.writeback.changes(selected)?;
                    if !(self.disk.is_layer && is_like(selected, &properties)?) {
                        set_properties(selected, &properties)?;
                    }
                    let stat = stat_at(selected, b"")?;
                    let (file, own) = (Inode::of(&stat), (stat.stx_ctime.tv_sec, stat.stx_ctime.tv_nsec));
                    if let Some(original) = properties.changed {
                        let served = match self.spot == Spot::TOP {
                            true => Inode::of(&stat_at(self.disk.tree().top, b"")?),
                            false => file,
                        };
                        self.server.table.inherit_change_time(served, own, original);
                    }
                    self.numbers.insert(file, number);
                    if let Some(removed) = self.files.insert(number, file).filter(|it| *it != file)
                        && self.numbers.get(&removed) == Some(&number)
                    {
                        self.numbers.remove(&removed);
                    }
                    match properties.protection {
                        0 => self.protections.remove(&file.1),
                        flags => self.protections.insert(file.1, flags),
                    };
                }
                CopyStep::Check => tell(channel, &Receipt::Done)?,
                CopyStep::Sync => {
                    self.writeback.sync(&self.copy)?;
                    tell(channel, &Receipt::Done)?;
                }
                CopyStep::Unstage(key) => drop(self.staged.remove(&key)),
                other => return Ok(other),
            }
        }
    }

    fn tree(&self) -> Tree<'_> {
        let placed = self.disk.tree();
        let top = if self.disk.is_placed() { placed.top } else { &self.copy };
        Tree { top, ..placed }
    }

    fn open(&self, spot: &Spot) -> io::Result<OwnedFd> {
        match (spot, self.nameless.get(spot)) {
            (_, Some(file)) => file.try_clone(),
            // A placed copy is beside the reserved names.
            (Spot::Named(path), _) if !is_plain(path) => Err(io::ErrorKind::InvalidData.into()),
            (Spot::Named(path), _) => Ok(self.tree().open(path)?.0),
            (Spot::Spare(file), _) => Ok(Tree {
                top: &self.spare,
                ..self.tree()
            }
            .open(&spare_name(*file))?
            .0),
        }
    }

    fn place_of(&mut self, spot: &Spot) -> io::Result<(OwnedFd, Vec<u8>)> {
        (self.spot, self.selected) = (spot.clone(), None);
        let (directory, name) = match (spot, spot.split()) {
            (Spot::Spare(file), _) => (self.spare.try_clone()?, spare_name(*file)),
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
        Ok(match fs::unlinkat(&directory, &name[..], AtFlags::empty()) {
            Err(Errno::ISDIR) => fs::unlinkat(&directory, &name[..], AtFlags::REMOVEDIR),
            removed => removed,
        }?)
    }
}

fn is_plain(path: &[u8]) -> bool {
    let mut names = path.split(|byte| *byte == b'/');
    !names.clone().next().is_some_and(is_reserved) && !names.any(|name| matches!(name, b"." | b".."))
}

fn spare_name(Inode(device, number): Inode) -> Vec<u8> {
    format!("{device}-{number}").into_bytes()
}
