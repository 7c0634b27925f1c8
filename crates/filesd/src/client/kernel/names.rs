//! The requests that find, make and change names. A thread of the daemon gets what it has announced.

use super::Kernel;
use crate::client::callers::Caller;
use crate::client::{replies, sockets};
use dunlin_files::control::Expectation;
use dunlin_files::wire::{EntryName, FileCall, NewEntry, ROOT};
use fuser::{Errno, FileType, Generation, RenameFlags, ReplyEmpty, ReplyEntry, Request};
use std::time::Duration;

impl Kernel {
    pub(super) fn find(&self, request: &Request, at: EntryName, reply: ReplyEntry) {
        let state = self.0.state();
        if let Some(found) = state
            .pins
            .get(&(at.parent, at.name.clone()))
            .and_then(|node| state.pinned.get(node))
        {
            self.0.caches.devices().note(found.node, self.1);
            let generation = Generation(found.generation);
            return reply.entry_with_ttls(&Duration::ZERO, &replies::FOR_EVER, &replies::attr(found), generation);
        }
        let kept = state.kept.node_at(&at);
        drop(state);
        match self.expected(request) {
            Some(Expectation::Name(name, node)) if name == at && kept.is_some_and(|it| it != node) => {
                reply.error(Errno::ENOMEM)
            }
            Some(Expectation::Rename([_, to], _)) if to == at => match kept {
                Some(node) => self.unchecked(request, FileCall::Hold(node), replies::entry(self.1, None, reply)),
                None => reply.error(Errno::ENOENT),
            },
            // Another thread has followed the rename already.
            Some(Expectation::Rename([from, _], node)) if from == at && kept != Some(node) => {
                reply.error(Errno::ENOMEM)
            }
            Some(Expectation::Name(name, node) | Expectation::Rename([name, _], node)) if name == at => {
                self.unchecked(request, FileCall::Hold(node), replies::entry(self.1, None, reply))
            }
            Some(Expectation::Socket(_)) if at.parent == ROOT => sockets::new_scaffold(Duration::ZERO, reply),
            Some(Expectation::Socket(_)) => reply.error(Errno::ENOENT),
            _ => self.0.look_up(Caller::of(request), self.1, at, reply),
        }
    }

    pub(super) fn make(&self, request: &Request, at: EntryName, what: NewEntry, umask: u32, reply: ReplyEntry) {
        match (self.expected(request), what) {
            (Some(Expectation::Socket(_)), NewEntry::Directory(_)) => sockets::new_scaffold(replies::FOR_EVER, reply),
            (Some(Expectation::Socket(node)), _) => {
                self.unchecked(request, FileCall::Hold(node), replies::entry(self.1, None, reply))
            }
            (_, what @ NewEntry::Special(mode, _)) if replies::kind(mode) == FileType::Socket => {
                let (caller, device) = (Caller::of(request), self.1);
                self.0.run(move |view| {
                    let call = match view.binds_at_root(caller, &at, mode & 0o7777) {
                        true => FileCall::Lookup(at),
                        false => FileCall::Make { at, what, umask },
                    };
                    view.call(caller, Some(caller.rights()), call, replies::entry(device, None, reply));
                });
            }
            (_, what) => self.checked(
                request,
                FileCall::Make { at, what, umask },
                replies::entry(self.1, None, reply),
            ),
        }
    }

    pub(super) fn remove(&self, request: &Request, at: EntryName, is_directory: bool, reply: ReplyEmpty) {
        let caller = Caller::of(request);
        self.0.run(
            move |view| match is_directory.then(|| view.check_removal(caller, &at)) {
                Some(Err(error)) => replies::empty(reply)(view, Err(error)),
                _ => view.call(
                    caller,
                    Some(caller.rights()),
                    FileCall::Remove { at, is_directory },
                    replies::empty(reply),
                ),
            },
        );
    }

    pub(super) fn rename_as(&self, request: &Request, names: [EntryName; 2], flags: RenameFlags, reply: ReplyEmpty) {
        let caller = Caller::of(request);
        if let Some(Expectation::Rename(..)) = self.expected(request) {
            self.0.note_rename(&names);
            return reply.ok();
        }
        self.0.run(move |view| view.rename(caller, names, flags.bits(), reply));
    }
}
