//! Tells a client's own changes of names from those of others. Its own leave the rest of their directories cached.

use super::CallContext;
use super::table::{InodeEntry, stat_of};
use super::watches::Watches;
use dunlin_files::local::{self, since_1970, stat_at};
use dunlin_files::wire::{FileAnswer, FileCall};
use rustix::io::Result;
use std::time::Duration;

impl CallContext<'_> {
    pub(super) fn carry_out_as_author(&self, watches: &Watches, call: FileCall) -> Result<FileAnswer> {
        let expected = Vec::from_iter(call.changed_names().into_iter().filter_map(|at| {
            let directory = self.directory(at.parent, &at.name).ok()?;
            local::file_system(&directory.file)?;
            let before = ctime_unless_folded(&directory, &at.name)?;
            watches.expect(self.holder, &at);
            Some((at, directory, before))
        }));
        let result = self.carry_out(call);
        for (at, directory, before) in expected {
            let after = result
                .as_ref()
                .ok()
                .and_then(|_| ctime_unless_folded(&directory, &at.name));
            watches.decide(self.holder, &at, Some(before).zip(after));
        }
        result
    }
}

/// The ctime of a directory. `None` if that may ignore the case of this name, because the client's kernel does not.
fn ctime_unless_folded(directory: &InodeEntry, name: &[u8]) -> Option<Duration> {
    let other = [name.to_ascii_uppercase(), name.to_ascii_lowercase()]
        .into_iter()
        .find(|it| it != name);
    let may_fold = other.map_or(!name.is_ascii(), |other| stat_at(&directory.file, &other).is_ok());
    stat_of(&directory.file)
        .ok()
        .filter(|_| !may_fold)
        .map(|it| since_1970(it.stx_ctime))
}
