//! Opens the directories of releases before 0.4.0, which had the state in a file, and a whole copy set aside.

#[cfg(test)]
mod tests;

use super::{COPY, Disk, Stored};
use crate::volumes::tree::protections::{self, Protections};
use crate::volumes::tree::{properties_of, set_properties};
use dunlin_files::local::{VOLUME_DIRECTORY, link_of};
use dunlin_proto::form;
use dunlin_proto::volumes::CopyKind;
use std::io;
use std::os::fd::OwnedFd;

pub(super) const STATE: &str = "state";
/// The flags of chattr(1) that a whole copy was to get.
pub(super) const PROTECTIONS: &str = "protections-1";

impl Disk {
    /// Each step can be repeated, until the attribute has the state.
    pub(super) fn migrate(&self) -> io::Result<Option<Stored>> {
        let unreadable = || io::Error::other(format!("{VOLUME_DIRECTORY}/{STATE} is damaged, or of a later version"));
        let Some(private) = self.existing_private()? else {
            return Ok(None);
        };
        let (id, mut stored) = match std::fs::read_to_string(format!("{}/{STATE}", link_of(&private))) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            text => Stored::parse(&text?).ok_or_else(unreadable)?,
        };
        if id != self.id {
            return Ok(None);
        }
        if stored.copy == CopyKind::Whole {
            self.bring_up(&private)?;
            stored.is_placed = true;
        }
        self.write(stored, true).map(|()| Some(stored))
    }

    fn bring_up(&self, private: &OwnedFd) -> io::Result<()> {
        let copy = self.aside(COPY)?;
        let properties = properties_of(&copy)?;
        self.move_entries(&copy, &self.directory)?;
        set_properties(&self.directory, &properties)?;
        let flags: Vec<(u64, u32)> = match std::fs::read(format!("{}/{PROTECTIONS}", link_of(private))) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            bytes => form::decode(&bytes?)?,
        };
        let mut flags = Protections::from_iter(flags);
        if let Some(of_top) = flags.remove(&rustix::fs::fstat(&copy)?.st_ino) {
            flags.insert(rustix::fs::fstat(&self.directory)?.st_ino, of_top);
        }
        protections::apply(self.tree(), &flags)?;
        Ok(rustix::fs::syncfs(&self.directory)?)
    }
}
