//! Looks names up, and fetches all files of a directory in which the kernel looks for many.

use super::callers::Caller;
use super::{View, replies};
use crate::wire::{EntryName, FileAnswer, FileCall, NodeAttributes};
use dunlin_sys::rights::Rights;
use rustix::io::Errno;
use std::sync::Arc;

impl View {
    pub(super) fn look_up(self: &Arc<Self>, caller: Caller, at: EntryName, reply: fuser::ReplyEntry) {
        let (directory, done) = (at.parent, replies::entry(Some(at.clone()), reply));
        let surveyed = self.caches.ledger().surveyed(&at, caller.thread);
        if let Some(found) = surveyed {
            return done(self, Ok(FileAnswer::Node(found)));
        }
        let shared = self.clone();
        self.run(move |view| {
            let rights = caller.rights();
            view.call(
                caller,
                Some(rights.clone()),
                FileCall::Lookup(at.clone()),
                |view, result| {
                    // The kernel drops a name and its mounts after any other error (`fuse_dentry_revalidate`).
                    let is_kept = |error| error != Errno::NOENT && view.state().kept_names.iter().any(|it| it.0 == at);
                    let result = result.map_err(|error| if is_kept(error) { Errno::NOMEM } else { error });
                    let is_granted =
                        |it: &NodeAttributes| it.grant.is_some_and(|it| it.name) && !replies::is_directory(it);
                    let counts = matches!(&result, Ok(FileAnswer::Node(found)) if is_granted(found))
                        && !view.caches.ledger().is_sole();
                    view.caches.ledger().add_taker(caller.thread);
                    done(view, result);
                    if let Some(epoch) = counts.then(|| view.caches.ledger().surveys.count(directory)).flatten() {
                        crate::spawn("survey", move || shared.survey(directory, epoch, rights));
                    }
                },
            );
        });
    }

    /// See [`Order::KeepName`](crate::control::Order::KeepName).
    pub fn keep_name(&self, at: EntryName, node: u64) {
        let all = &mut self.state().kept_names;
        all.retain(|it| it.0 != at);
        all.push((at, node));
    }

    /// The kernel takes the mounts below a name along to its new one.
    pub(super) fn note_rename(&self, [from, to]: &[EntryName; 2]) {
        for (at, _) in self
            .state()
            .kept_names
            .iter_mut()
            .filter(|it| it.0 == *from || it.0 == *to)
        {
            *at = if at == from { to.clone() } else { from.clone() };
        }
    }

    fn survey(&self, directory: u64, epoch: u64, rights: Rights) {
        // Each file takes room three times: here, as a name, and as a node.
        let most = (self.caches.ledger().room() / 3) as u32;
        let answer = self
            .lanes
            .ask(Some(rights), FileCall::Survey { directory, most }, &mut || false);
        if let Ok(FileAnswer::Surveyed(files)) = answer {
            self.caches.ledger().add_survey(directory, epoch, files);
            self.prune_later();
        }
    }
}
