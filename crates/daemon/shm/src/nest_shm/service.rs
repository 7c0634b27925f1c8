//! The files of the shm service, which the daemon uses in the store and programs use above it.

use super::{Name, NestShm, Opened};
use dunlin_files::shm::service::ShmMount;
use dunlin_files::shm::store;
use dunlin_files::shm::wire::{EntryFacts, Label, LockRival, ShmLock};
use dunlin_process::files::FileId;
use dunlin_process::memory::shared::{Memory, Place};
use dunlin_sys::mutex::lock;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, OwnedFd};

impl NestShm {
    /// The same memory, as the present service shows it.
    pub fn uncover(&self, memory: Memory) -> Memory {
        match (memory, &self.service) {
            (Memory::File(FileId(device, inode)), Some(it)) if it.covered.contains(&device) => self.memory(inode),
            _ => memory,
        }
    }

    fn mount(&self) -> io::Result<&ShmMount> {
        Ok(&self.service.as_ref().ok_or(io::ErrorKind::Unsupported)?.mount)
    }

    /// Labels an inode of the store. No call of the service that has missed the label is under way afterwards.
    pub fn label(&self, file: &impl AsFd, label: &Label) -> io::Result<()> {
        if store::label_of(file)?.as_ref() != Some(label) {
            store::set_label(file, label)?;
        }
        self.await_calls()
    }

    /// See [`ShmMount::await_calls`].
    pub fn await_calls(&self) -> io::Result<()> {
        self.mount()?.await_calls()
    }

    /// Labels a file as a segment. From then on, the service asks the daemon for its content.
    pub fn take_over(&self, file: &File) -> io::Result<()> {
        if let Some(Label::Dropped | Label::Stub(_)) = store::label_of(file)? {
            return Err(io::ErrorKind::NotFound.into());
        }
        self.undo_take_over(file)?;
        self.label(file, &Label::Held)?;
        let extent = EntryFacts::of(file)?.extent;
        let is_empty = extent.length == 0;
        store::set_label(file, &Label::Segment(extent))?;
        // A segment needs a page.
        if is_empty { file.set_len(1) } else { Ok(()) }
    }

    /// Removes the label of an adoption that was never recorded. The file must not be in the table.
    /// Fails with EIO for a segment that this daemon could not restore, because its pages may be elsewhere.
    pub fn undo_take_over(&self, file: &impl AsFd) -> io::Result<()> {
        let Some(Label::Held | Label::Segment(_)) = store::label_of(file)? else {
            return Ok(());
        };
        self.refuse_departing(file)?;
        let memory = self.memory_of(file)?;
        match lock(&self.unrestored).contains(&memory) {
            true => Err(rustix::io::Errno::IO.into()),
            false => Ok(store::make_private(file)?),
        }
    }

    /// Fails with EBUSY while a move holds the file.
    pub fn refuse_departing(&self, file: &impl AsFd) -> rustix::io::Result<()> {
        match lock(&self.departing).contains(&rustix::fs::fstat(file)?.st_ino) {
            true => Err(rustix::io::Errno::BUSY),
            false => Ok(()),
        }
    }

    pub fn note_unrestored(&self, memory: Memory) {
        lock(&self.unrestored).push(self.uncover(memory));
    }

    /// Opens the memory of a mapping. For a file of the service, that is the one in the store.
    pub fn open_mapped(&self, host: i32, place: &Place) -> io::Result<File> {
        match place.memory {
            Memory::File(FileId(_, inode)) if self.serves(place.memory) => {
                Ok(store::open_content(&self.in_use(inode)?)?.into())
            }
            _ => place.open(host),
        }
    }

    /// See [`ShmMount::rival_of`].
    pub fn rival_of(&self, memory: Memory, wanted: ShmLock) -> io::Result<Option<LockRival>> {
        match memory {
            Memory::File(FileId(_, inode)) if self.serves(memory) => self.mount()?.rival_of(inode, wanted),
            _ => Ok(None),
        }
    }

    /// The inode of the store that a program has open or mapped.
    pub fn in_use(&self, inode: u64) -> io::Result<OwnedFd> {
        Ok(self.store.find(&self.mount()?.handle_of(inode)?)?)
    }

    /// Opens the file of a segment as a program would. /proc shows the name by which a mapped file was opened.
    pub fn open_for_program(&self, memory: Memory, file: File) -> io::Result<File> {
        let name = self.name_of(memory).filter(|name| name.path().is_some());
        match self.serves(memory) {
            true => Ok(self.mount()?.open(&file, name.as_ref().and_then(Name::path))?.into()),
            false => Ok(name
                .and_then(|name| self.open(memory, &name).ok())
                .map_or(file, |it| it.file)),
        }
    }

    /// Makes the memory of a replica of the service. The kernel has checked the rights of a stub, so those must be right.
    pub fn make_served(&self, facts: &EntryFacts, bytes: u64, stub: Option<&OwnedFd>) -> io::Result<Opened> {
        let fits = |stub: &&OwnedFd| {
            matches!(store::label_of(stub), Ok(Some(Label::Stub(_))))
                && EntryFacts::of(stub).is_ok_and(|it| it.access == facts.access)
        };
        let file = File::from(
            stub.filter(fits)
                .map_or_else(|| self.store.make_stub(b"", facts), store::open_content)?,
        );
        store::give_identity(&file, &facts.identity)?;
        file.set_len(bytes)?;
        Ok(Opened {
            memory: self.memory_of(&file)?,
            file,
            attachment: None,
        })
    }

    /// Removes all names of a replica of the service, whose pages are elsewhere.
    pub fn drop_replica(&self, file: &File) -> io::Result<()> {
        self.paths_of(file)?.iter().try_for_each(|path| self.unlink(path))?;
        Ok(store::set_label(file, &Label::Dropped)?)
    }
}
