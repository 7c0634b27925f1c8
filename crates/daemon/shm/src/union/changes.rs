//! Changes names and attributes on the nodes that have them, with the rights of the caller. Each change can be repeated.

use super::{Finding, RETRY_AFTER, Subject, Union, received};
use crate::PATIENCE;
use dunlin_files::errno;
use dunlin_files::shm::store;
use dunlin_files::shm::wire::{EntryEdit, FileExtent, Label};
use dunlin_files::wire::NewTime;
use dunlin_peers::timers;
use dunlin_peers::{PeerError, Request, RequestHandlers, request};
use dunlin_proto::ids::Slot;
use dunlin_sys::rights::Rights;
use rustix::fs::{self, AtFlags, FileType, RenameFlags};
use rustix::io::{Errno, Result};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;

/// What happens to an inode.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum ShmChange {
    Remove,
    /// renameat2(2) to this path, with these flags.
    Rename(Vec<u8>, u32),
    Link(Vec<u8>),
    Edit(EntryEdit),
}

/// Has a node change an inode. Fails with ENOENT if the subject is not that inode any more.
#[derive(Debug, Serialize, Deserialize)]
pub struct ChangeShm {
    subject: Subject,
    inode: u64,
    change: ShmChange,
    rights: Rights,
}

request!(ChangeShm, "change shm", std::result::Result<(), i32>);

impl Union {
    pub(super) fn serve_changes(self: &Arc<Self>, handlers: &mut RequestHandlers) {
        handlers.add(self, |union, from, asked: ChangeShm| {
            if from != union.peers.own() {
                union.note_names(&asked.subject, &asked.change);
            }
            Ok(union.apply(&asked).map_err(Errno::raw_os_error))
        });
    }

    fn note_names(&self, subject: &Subject, change: &ShmChange) {
        if let Subject::Path(path) = subject {
            self.note_change(path);
        }
        if let ShmChange::Rename(path, _) | ShmChange::Link(path) = change {
            self.note_change(path);
        }
    }

    /// Repeats a request until its node has answered. Fails with ENOENT if the node has died.
    pub fn order(&self, node: Slot, request: &impl Request<Reply = std::result::Result<(), i32>>) -> Result<()> {
        let is_silent = |reply: &_| matches!(reply, Err(PeerError::Unreachable { .. } | PeerError::Lost { .. }));
        match timers::retry(
            2 * PATIENCE,
            RETRY_AFTER,
            || self.peers.ask_within(node, request, PATIENCE),
            is_silent,
        ) {
            Ok(reply) => reply.map_err(received),
            Err(PeerError::Away(_)) => Err(Errno::NOENT),
            Err(_) => Err(Errno::IO),
        }
    }

    /// The caller has the claim. Fails with ENOENT if no holder has the inode any more.
    pub fn change(
        &self,
        subject: &Subject,
        holders: &BTreeMap<Slot, Finding>,
        change: &ShmChange,
        rights: &Rights,
    ) -> Result<()> {
        let mut result = Err(Errno::NOENT);
        for (node, Finding { inode, .. }) in holders {
            let asked = ChangeShm {
                subject: subject.clone(),
                inode: *inode,
                change: change.clone(),
                rights: rights.clone(),
            };
            let changed = self.order(*node, &asked);
            if *node != self.peers.own() {
                self.note_names(subject, change);
            }
            if changed != Err(Errno::NOENT) {
                result = Ok(changed?);
            }
        }
        result
    }

    fn apply(
        &self,
        ChangeShm {
            subject,
            inode,
            change,
            rights,
        }: &ChangeShm,
    ) -> Result<()> {
        let (_changing, store) = (self.names.changing(), &self.shm.store);
        if let ShmChange::Rename(to, _) | ShmChange::Link(to) = change
            && store
                .open(to)
                .and_then(fs::fstat)
                .is_ok_and(|stat| stat.st_ino == *inode)
        {
            return Ok(());
        }
        let file = self.open(subject)?;
        let stat = Some(fs::fstat(&file)?)
            .filter(|stat| stat.st_ino == *inode)
            .ok_or(Errno::NOENT)?;
        self.shm.refuse_departing(&file)?;
        if let ShmChange::Rename(to, _) = change
            && let Ok(replaced) = store.open(to)
        {
            self.shm.refuse_departing(&replaced)?;
        }
        let as_caller = |act: &dyn Fn() -> Result<()>| rights.lend(act).map_err(errno)?;
        match (change, subject) {
            (ShmChange::Edit(edit), _) => {
                as_caller(&|| edit.apply(&file))?;
                let (EntryEdit::Basic(basic), Some(extent)) = (edit, store::extent_of(&file)) else {
                    return Ok(());
                };
                let modified = match basic.times[1] {
                    None => return Ok(()),
                    Some(NewTime::At(time)) => time,
                    Some(NewTime::Now) => store::now(),
                };
                store::set_label(&file, &Label::Segment(FileExtent { modified, ..extent }))
            }
            (ShmChange::Link(to), _) => {
                let ((directory, name), link) = (store.place(to)?, dunlin_process::files::proc_fd(&file));
                as_caller(&|| fs::linkat(fs::CWD, &link, &directory, name, AtFlags::SYMLINK_FOLLOW))
            }
            (ShmChange::Remove, Subject::Path(path)) => {
                let ((directory, name), mut how) = (store.place(path)?, AtFlags::empty());
                how.set(
                    AtFlags::REMOVEDIR,
                    FileType::from_raw_mode(stat.st_mode) == FileType::Directory,
                );
                as_caller(&|| fs::unlinkat(&directory, name, how))
            }
            (ShmChange::Rename(to, flags), Subject::Path(path)) => {
                let (from, to, how) = (
                    store.place(path)?,
                    store.place(to)?,
                    RenameFlags::from_bits_retain(*flags),
                );
                as_caller(&|| fs::renameat_with(&from.0, from.1, &to.0, to.1, how))
            }
            (ShmChange::Remove | ShmChange::Rename(..), Subject::Segment(_)) => Err(Errno::INVAL),
        }
    }
}
