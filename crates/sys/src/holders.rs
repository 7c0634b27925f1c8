//! Tells who else has a file open. See docs/design/holders.md.
//!
//! The kernel's [counts](count) say *whether* anybody has. They include what /proc does not show: a descriptor in flight, in an
//! io_uring, behind a mapping or within open(2). A search of /proc says *who*, and stands in where the counts cannot be read.

mod counts;
mod proc;
mod table;
#[cfg(test)]
mod tests;

pub use crate::bpf::fields::LockedMapping;
pub use counts::{
    Others, count, description_tag, descriptions, is_mapped, locked_mappings, mapped_descriptions, mappers, prepare,
    references,
};
pub use proc::{Descriptor, descriptors, descriptors_of, identify, mapping, shares_descriptors};
pub use table::{FuseHandle, TableEntry, table};

use std::cell::OnceCell;
use std::collections::HashSet;
use std::os::fd::BorrowedFd;
use std::path::PathBuf;

/// The device and the inode number of a file.
pub type FileId = (u64, u64);

/// Which open file descriptions are meant. One with O_PATH never is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Access {
    /// All.
    Any,
    /// Those that can read.
    Read,
    /// Those that can write.
    Write,
    /// Those that can do both, as a writable shared mapping needs.
    ReadWrite,
}

impl Access {
    /// Whether a description with these abilities is meant.
    pub fn includes(self, reads: bool, writes: bool) -> bool {
        match self {
            Access::Any => reads || writes,
            Access::Read => reads,
            Access::Write => writes,
            Access::ReadWrite => reads && writes,
        }
    }
}

/// A process that has a file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Holder {
    /// Its PID on this machine.
    pub process: i32,
    /// The link in /proc of its descriptor or mapping.
    pub link: PathBuf,
}

/// Whether anybody else has a file. Only [`Answer::None`] allows what needs the file alone.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Answer {
    /// Nobody has.
    None,
    /// Somebody has. The list is empty if /proc does not show who.
    Found(Vec<Holder>),
    /// A process could not be examined.
    Unknown,
}

/// Asks for the holders of some files among all other processes of the machine. It reads their descriptors at most once.
pub struct Inquiry {
    files: HashSet<FileId>,
    access: Access,
    exempt: Vec<i32>,
    with_mappings: bool,
    of_exempt: OnceCell<Vec<Descriptor>>,
    of_others: OnceCell<Vec<Descriptor>>,
    of_caller: OnceCell<Vec<Descriptor>>,
}

impl Inquiry {
    /// The `exempt` processes are no holders, and neither is the calling one.
    pub fn new(files: impl IntoIterator<Item = FileId>, access: Access, exempt: &[i32]) -> Inquiry {
        Inquiry {
            files: files.into_iter().collect(),
            access,
            exempt: exempt.to_vec(),
            with_mappings: true,
            of_exempt: OnceCell::new(),
            of_others: OnceCell::new(),
            of_caller: OnceCell::new(),
        }
    }

    /// A process that only maps a file is no holder.
    pub fn without_mappings(mut self) -> Inquiry {
        self.with_mappings = false;
        self
    }

    /// Answers for one of the files, which may be open with O_PATH.
    ///
    /// `own` has the caller's other descriptors of it. One that is missing only costs a search. `waiting` tells how many
    /// threads the caller holds up in their open(2), because the kernel counts those already.
    pub fn ask(&self, file: BorrowedFd<'_>, own: Vec<Descriptor>, waiting: &dyn Fn() -> u32) -> Answer {
        let (Some(Descriptor { file: id, .. }), caller) = (Descriptor::own(file), std::process::id() as i32) else {
            return Answer::Unknown;
        };
        let read = |cache: &OnceCell<Vec<Descriptor>>, processes: &[i32]| -> Vec<Descriptor> {
            let all = processes.iter().copied().flat_map(descriptors);
            let all = cache.get_or_init(|| all.filter(|it| self.files.contains(&it.file)).collect());
            all.iter().filter(|it| it.file == id).copied().collect()
        };
        let is_counted = !self.with_mappings || is_mapped(file).is_some();
        let are_all = |known: &[Descriptor]| is_counted && count(file, self.access, known) == Some(Others::NONE);
        let mut known = own;
        if are_all(&known) {
            return Answer::None;
        }
        known.extend(read(&self.of_exempt, &self.exempt));
        if are_all(&known) {
            return Answer::None;
        }

        let Ok(others) = crate::procfs::pids() else {
            return Answer::Unknown;
        };
        let others = Vec::from_iter(others.filter(|it| *it != caller && !self.exempt.contains(it)));
        let (mut shown, ours) = (read(&self.of_others, &others), [&self.exempt[..], &[caller]].concat());
        shown.retain(|it| !ours.iter().any(|own| shares_descriptors(*own, it.process)));
        let found = Vec::from_iter(shown.iter().filter(|it| it.has(self.access)).map(Descriptor::holder));
        if !found.is_empty() {
            return Answer::Found(found);
        }
        // A mapping is made before its descriptor is closed, so the mappings come second.
        match (self.with_mappings, is_mapped(file)) {
            (true, Some(true) | None) => {
                let mut all = others
                    .iter()
                    .map(|it| mapping(*it, self.access, move |file| file == id));
                if let Some(answer) = all.find(|it| *it != Answer::None) {
                    return answer;
                }
            }
            // The counts do not tell the description of a mapping from a hidden one.
            (false, Some(true)) => return Answer::None,
            (true, Some(false)) | (false, Some(false) | None) => {}
        }

        // Further references prove nothing here, because each call under way has one.
        let has_hidden =
            |known: &[Descriptor]| count(file, self.access, known).is_some_and(|it| it.descriptions > waiting());
        known.extend(shown);
        match has_hidden(&known) && has_hidden(&[known, read(&self.of_caller, &[caller])].concat()) {
            true => Answer::Found(Vec::new()),
            false => Answer::None,
        }
    }
}
