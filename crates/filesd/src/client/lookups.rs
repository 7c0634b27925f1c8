//! Looks names up, and fetches all files of a directory in which the kernel looks for many.

use super::callers::Caller;
use super::{View, replies};
use dunlin_files::wire::{EntryName, FileAnswer, FileCall, NodeAttributes};
use dunlin_sys::rights::Rights;
use std::sync::Arc;
use std::time::Instant;

impl View {
    pub(super) fn look_up(self: &Arc<Self>, caller: Caller, device: usize, at: EntryName, reply: fuser::ReplyEntry) {
        let began = Instant::now();
        let renames = self.caches.ledger().renames;
        let (directory, done) = (at.parent, replies::entry(device, Some((at.clone(), renames)), reply));
        let prefetched = self.caches.ledger().prefetched(&at, caller.thread);
        if let Some(found) = prefetched {
            return self.run(move |view| done(view, view.guard((caller, began), &at, Ok(FileAnswer::Node(found)))));
        }
        let shared = self.clone();
        self.run(move |view| {
            let rights = caller.rights();
            view.call(
                caller,
                Some(rights.clone()),
                FileCall::Lookup(at.clone()),
                |view, result| {
                    let result = view.guard((caller, began), &at, result);
                    let is_granted =
                        |it: &NodeAttributes| it.grant.is_some_and(|it| it.name) && !replies::is_directory(it);
                    let counts = matches!(&result, Ok(FileAnswer::Node(found)) if is_granted(found));
                    done(view, result);
                    if let Some(epoch) = counts
                        .then(|| view.caches.ledger().prefetches.count(directory))
                        .flatten()
                    {
                        dunlin_files::spawn("prefetch", move || shared.prefetch(directory, epoch, rights));
                    }
                },
            );
        });
    }

    fn prefetch(&self, directory: u64, epoch: u64, rights: Rights) {
        // Each file takes room three times: here, as a name, and as a node.
        let most = (self.caches.ledger().room() / 3) as u32;
        let answer = self
            .lanes
            .ask(Some(rights), FileCall::Survey { directory, most }, &mut || false);
        if let Ok(FileAnswer::Surveyed(files)) = answer {
            self.caches.ledger().add_prefetch(directory, epoch, files);
            self.prune_later();
        }
    }
}
