//! Finds the processes that use the plain directory of a volume and do not leave with it. They would go on with the old copy.

use super::census::Census;
use super::steps::{Shape, Spot};
use super::tree::Tree;
use super::writable::writable_mappings;
use crate::daemon::Daemon;
use crate::server::Server;
use dunlin_files::local::{Inode, link_of, watched_by};
use dunlin_files::wire::ROOT;
use dunlin_sys::holders::{self, Access, Answer, Inquiry};
use dunlin_sys::procfs::{self, ProcDir};
use std::collections::HashSet;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;

/// How often the writers of a file are counted again before one is believed to be hidden.
const MOST_REPEATS: u32 = 3;

/// A file of the volume, and our descriptor of it.
pub(super) type WrittenFile = (holders::FileId, OwnedFd);

pub(super) struct Outsiders<'a> {
    pub tree: Tree<'a>,
    pub census: &'a Census,
    /// The server of this node's file root.
    pub root: &'a Server,
    pub daemon: &'a Daemon,
    /// The PIDs on the machine of the processes that leave with the volume.
    pub members: &'a [i32],
}

/// An obstacle that may pass. The copy goes on.
pub(super) fn busy(why: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::ResourceBusy, why.into())
}

impl Outsiders<'_> {
    fn has(&self, (device, inode): holders::FileId) -> bool {
        self.census.all.files.contains_key(&Inode(device, inode))
    }

    /// Fails for any use by another program, and for a process outside the nest that can write. Its time does not grow with the volume.
    pub fn check(&self) -> io::Result<()> {
        self.check_except(|_| false)
    }

    /// The same while the members run. Their new processes may yet join them.
    pub fn check_early(&self) -> io::Result<()> {
        self.check_except(|process| {
            ProcDir::process(process).may_descend_from(|ancestor| self.members.contains(&ancestor))
        })
    }

    fn check_except(&self, is_spared: impl Fn(i32) -> bool) -> io::Result<()> {
        let nest = rustix::fs::readlinkat(&self.root.table.any_node(ROOT)?.file, "proc/1/ns/pid", Vec::new())?;
        let members = HashSet::<&i32>::from_iter(self.members);
        // A daemon has a descriptor for each socket that moves, and this runs in the freeze.
        let is_ours = |process| self.daemon.is_ours(process) || holders::shares_descriptors(self.daemon.pid(), process);
        for process in procfs::pids()?.filter(|process| !members.contains(process) && !is_ours(*process)) {
            let namespace = ProcDir::process(process).link("ns/pid");
            let is_program = namespace.is_ok_and(|link| link.as_os_str().as_bytes() == nest.as_bytes());
            let Some(link) = self.find_use(process, is_program)? else {
                continue;
            };
            // A surrogate keeps the directories of its process, and never uses them.
            if !dunlin_sys::surrogate::is_one(process) && !is_spared(process) {
                blame(process, &link)?;
            }
        }
        Ok(())
    }

    /// Returns the link in /proc.
    fn find_use(&self, process: i32, is_program: bool) -> io::Result<Option<PathBuf>> {
        let directory = ProcDir::process(process);
        // The top stays, and is no part of the volume afterwards. A directory below it would go on taking changes in the old copy.
        let top = self.census.all.names.get(&Spot::TOP);
        let is_below = |file: holders::FileId| self.has(file) && top != Some(&Inode(file.0, file.1));
        for descriptor in holders::descriptors(process) {
            let is_used = match is_program {
                true => self.has(descriptor.file) || watched_by(&descriptor).into_iter().any(|file| self.has(file)),
                false if descriptor.kind.is_dir() => is_below(descriptor.file),
                false => self.has(descriptor.file) && descriptor.has(Access::Write),
            };
            if is_used {
                return Ok(Some(descriptor.link()));
            }
        }
        let is_used = |file| if is_program { self.has(file) } else { is_below(file) };
        let mut links = ["cwd", "root"].into_iter().map(|name| directory.path(name));
        if let found @ Some(_) = links.find(|link| holders::identify(link).is_some_and(is_used)) {
            return Ok(found);
        }
        if !self.census.record.may_map(process) {
            return Ok(None);
        }
        let mut mapped = writable_mappings(process)?.into_iter();
        Ok(mapped
            .find(|(_, file)| self.has((file.0, file.1)))
            .map(|(link, _)| link))
    }

    /// All regular files of the volume that have a writer. It looks at each file.
    pub fn written_files(&self) -> Vec<WrittenFile> {
        let inventory = &self.census.all;
        let regular = inventory.names.iter().filter_map(|(spot, file)| match spot {
            Spot::Named(path) if inventory.files[file].shape == Shape::Regular => {
                Some(((file.0, file.1), self.tree.open(path).ok()?.0))
            }
            Spot::Named(_) | Spot::Spare(_) => None,
        });
        let has_writer = |opened: &OwnedFd| holders::descriptions(opened.as_fd(), Access::Write) > Some(0);
        regular.filter(|(_, opened)| has_writer(opened)).collect()
    }

    /// Fails if one of these files has a writer that /proc does not show.
    ///
    /// The counts of the kernel and /proc never agree while processes come and go. So with `may_defer`, a tree that changes
    /// passes. The files that are returned must be checked again when it has stopped.
    pub fn check_hidden(
        &self,
        mut written: Vec<WrittenFile>,
        server: &Server,
        may_defer: bool,
    ) -> io::Result<Vec<WrittenFile>> {
        // The counts do not tell the description of a member's mapping from a hidden one.
        let mapped = HashSet::<Inode>::from_iter(self.census.record.unseen());
        written.retain(|(file, _)| !mapped.contains(&Inode(file.0, file.1)));
        let exempt = [self.members, &[self.daemon.pid()]].concat();
        // The search for mappings reads all processes again for each file. It can explain a counted writer only if the kernel
        // knows that the file is mapped.
        let new_inquiry = |files: &[holders::FileId], is_mapped: bool| {
            let inquiry = Inquiry::new(files.iter().copied(), Access::Write, &exempt);
            if is_mapped { inquiry } else { inquiry.without_mappings() }
        };
        let files = Vec::from_iter(written.iter().map(|(file, _)| *file));
        let of_mapped = new_inquiry(&files, true);
        let of_unmapped = new_inquiry(&files, false);
        let mut own = server.table.descriptors(|_| true);
        let mut doubtful = Vec::new();
        let mut defers = false;
        for (file, opened) in written {
            let own = own.remove(&file).unwrap_or_default();
            let ask = |inquiry: &Inquiry| inquiry.ask(opened.as_fd(), own.clone(), &|| 0);
            let is_mapped = holders::is_mapped(opened.as_fd()) == Some(true);
            let mut answer = ask(if is_mapped { &of_mapped } else { &of_unmapped });
            // The members run, and may have opened the file after their descriptors were read.
            let mut repeats = 0;
            while answer == Answer::Found(Vec::new()) {
                defers = defers || may_defer && self.have_members_changed();
                if defers {
                    break;
                }
                if repeats == MOST_REPEATS {
                    return Err(hidden_writer(&opened)?);
                }
                repeats += 1;
                answer = ask(&new_inquiry(&[file], is_mapped));
            }
            // A writer that is shown may cover a hidden one.
            doubtful.extend((answer != Answer::None).then_some((file, opened)));
        }
        Ok(doubtful)
    }

    fn have_members_changed(&self) -> bool {
        self.members.iter().map(|host| ProcDir::process(*host)).any(|member| {
            let children = member.children().unwrap_or_default();
            member.is_ending() || children.iter().any(|child| !self.members.contains(child))
        })
    }
}

fn hidden_writer(file: &OwnedFd) -> io::Result<io::Error> {
    let path = std::fs::read_link(link_of(file))?;
    Ok(busy(format!(
        "{} has a writer that /proc does not show, such as a descriptor in flight or a loop device",
        path.display()
    )))
}

/// Fails unless the process has closed its file meanwhile.
fn blame(process: i32, link: &PathBuf) -> io::Result<()> {
    let Ok(file) = std::fs::read_link(link) else {
        return Ok(());
    };
    let name = ProcDir::process(process).text("comm").unwrap_or_default();
    Err(busy(format!(
        "{} (PID {process} on the machine) uses {}, and does not move along",
        name.trim_end(),
        file.display()
    )))
}
