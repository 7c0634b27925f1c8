//! Keeps the copies of one move up to date: before the plans are sent, just before the freeze, and in it.
//!
//! It keeps the content that it has sent, so that the freeze sends only the blocks that differ.

use super::ANSWER_WITHIN;
use super::disk::Node;
use super::messages::{EntryKind, FileEntry, FilePatch, PlaceFiles, bytes_of, path_of};
use super::parcel::{Finding, Findings, Parcel, Records};
use dunlin_checkpoint::capture::Source;
use dunlin_peers::events::unix_ms;
use dunlin_process::error::CaptureError;
use dunlin_proto::ids::{MoveId, Pid, Slot};
use dunlin_sys::mutex::lock;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, mpsc};

const BLOCK_BYTES: usize = 4096;

pub(crate) struct Sender {
    parcel: Arc<Parcel>,
    by: MoveId,
    to: Slot,
    sent: BTreeMap<PathBuf, Sent>,
    /// What the runs have left at the destination earlier, and is not known there to be gone.
    left_there: BTreeMap<PathBuf, Pid>,
    /// What the destination has not taken: files of caches, and any in a drain that may leave files.
    skipped: BTreeSet<PathBuf>,
    /// A thread that asks init when it gets the word, and its answer.
    asking: Option<(mpsc::Sender<()>, mpsc::Receiver<io::Result<Records>>)>,
}

struct Sent {
    finding: Finding,
    content: Vec<u8>,
    /// Whether a later write would change the time of the file, which has a coarse clock.
    is_settled: bool,
}

/// An entry as it is sent, its patches and its whole content.
type Change = (FileEntry, Vec<FilePatch>, Vec<u8>);

impl Sender {
    pub(crate) fn new(parcel: Parcel, by: MoveId, to: Slot) -> Sender {
        Sender {
            parcel: Arc::new(parcel),
            by,
            to,
            sent: BTreeMap::new(),
            left_there: BTreeMap::new(),
            skipped: BTreeSet::new(),
            asking: None,
        }
    }

    /// Sends the files for the first time.
    pub(crate) fn begin(&mut self, sources: &[&Source]) -> Result<(), CaptureError> {
        let services = self.parcel.services();
        for (run, service) in &services {
            self.parcel.own.pass_start_files(*service, Some(*run), self.to)?;
        }
        let may_return = !services.is_empty() || sources.iter().any(|it| it.plan.image.lineage.moves > 0);
        self.send(self.parcel.examine(sources)?, may_return)
    }

    /// Sends what has changed since, and gets ready for the freeze.
    pub(crate) fn refresh(&mut self, sources: &[&Source]) -> Result<(), CaptureError> {
        self.send(self.parcel.examine(sources)?, false)?;
        let (parcel, (begin, has_begun), (answer, answered)) = (self.parcel.clone(), mpsc::channel(), mpsc::channel());
        dunlin_sys::threads::spawn("own files", move || {
            has_begun.recv().map(|()| drop(answer.send(parcel.records())))
        })?;
        self.asking = Some((begin, answered));
        Ok(())
    }

    /// The processes have stopped. Init is asked while they are captured, so a program without files does not wait for it.
    pub(crate) fn freeze(&self) {
        self.asking.iter().for_each(|(begin, _)| _ = begin.send(()));
    }

    /// Sends the last changes of the stopped processes.
    pub(crate) fn finish(&mut self, sources: &[&Source]) -> Result<(), CaptureError> {
        let answer = self.asking.take().and_then(|(_begin, answered)| answered.recv().ok());
        let records = answer.unwrap_or_else(|| self.parcel.records())?;
        self.send(self.parcel.find(sources, &records, true), false)
    }

    /// The move is committed. The end of the drain stores this, and syncs the files.
    pub(crate) fn commit(&self) {
        if self.sent.is_empty() {
            return;
        }
        let (own, entries) = (&self.parcel.own, self.sent.values().map(|it| &it.finding.entry));
        own.left
            .note(&entries.map(|it| (&it.path[..], it)).collect(), &self.parcel.services());
        let directories = self.sent.keys().filter_map(|path| path.parent()).map(bytes_of);
        lock(&own.unsynced).entry(self.to).or_default().extend(directories);
    }

    /// Without `asks`, nothing is sent unless something has changed.
    fn send(&mut self, mut found: Findings, asks: bool) -> Result<(), CaptureError> {
        self.skipped.iter().for_each(|path| drop(found.remove(path)));
        let (mut entries, mut unread) = (Vec::new(), Vec::new());
        let (mut contents, now) = (BTreeMap::new(), (unix_ms() / 1000) as i64);
        for finding in found.in_order().filter(|_| found.obstacles.is_empty()) {
            match self.change_of(finding) {
                Ok(None) => {}
                Ok(Some((entry, patches, content))) => {
                    contents.insert(entry.path().to_owned(), content);
                    entries.push((entry, patches));
                }
                // It is gone, or is another file by now. The next look finds that out.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => unread.push((finding.entry.clone(), format!("the run's user cannot read it: {error}"))),
            }
        }
        for (entry, why) in unread {
            self.parcel.leave_out(&mut found, entry.run, entry.path(), &why);
        }
        if !found.obstacles.is_empty() {
            return Err(CaptureError::Obstacles(found.obstacles));
        }
        entries.retain(|(entry, _)| found.entries.contains_key(entry.path()));
        let gone = self.take_gone(&found)?;
        if entries.is_empty() && gone.is_empty() && !asks {
            return Ok(());
        }
        let (by, rights) = (self.by, self.parcel.rights());
        let request = PlaceFiles {
            by,
            rights,
            services: self.parcel.services(),
            entries,
            gone,
        };
        match self.parcel.own.tasks.peers.ask_within(self.to, &request, ANSWER_WITHIN) {
            Ok(placed) => {
                self.left_there
                    .extend(placed.left.into_iter().map(|(run, path)| (path_of(&path).into(), run)));
                self.left_there.retain(|_, run| self.parcel.runs.contains_key(run));
                self.parcel.refuse(&mut found, placed.refusals);
            }
            Err(error) => return Err(io::Error::other(error).into()),
        }
        if !found.obstacles.is_empty() {
            return Err(CaptureError::Obstacles(found.obstacles));
        }
        for (entry, _) in request.entries {
            let path = entry.path().to_owned();
            match (found.entries.remove(&path), contents.remove(&path)) {
                (Some(finding), Some(content)) => {
                    let (is_settled, finding) = (finding.changed.0 < now - 1, Finding { entry, ..finding });
                    self.sent.insert(
                        path,
                        Sent {
                            finding,
                            content,
                            is_settled,
                        },
                    );
                }
                _ if self.sent.contains_key(&path) => return Err(CaptureError::Changed(NO_LONGER_FOLLOWS)),
                _ => drop(self.skipped.insert(path)),
            }
        }
        Ok(())
    }

    /// `None` if the destination has the file as it is.
    fn change_of(&self, finding: &Finding) -> io::Result<Option<Change>> {
        let (mut entry, sent) = (finding.entry.clone(), self.sent.get(finding.entry.path()));
        let EntryKind::File { state, inode, .. } = entry.kind else {
            return Ok(sent
                .is_none_or(|it| it.finding.entry != entry)
                .then(|| (entry, Vec::new(), Vec::new())));
        };
        let is_same = |it: &Sent| (it.finding.id, it.finding.changed) == (finding.id, finding.changed);
        if sent.is_some_and(|it| is_same(it) && it.is_settled && !it.finding.is_held && !finding.is_held) {
            return Ok(None);
        }
        let node = Some(self.parcel.open(&entry)?).filter(|it| it.id() == finding.id);
        let node = node.ok_or(io::ErrorKind::NotFound)?;
        let mut content = self.parcel.as_user(entry.run, || node.read(state.size))?;
        content.resize(state.size as usize, 0);
        let before = sent.filter(|it| matches!(it.finding.entry.kind, EntryKind::File { .. }));
        let patches = patches(before.map(|it| &it.content[..]), &content);
        let Some(before) = before else {
            return Ok(Some((self.parcel.with_hash(entry), patches, content)));
        };
        if let EntryKind::File { hash, .. } = before.finding.entry.kind {
            entry.kind = EntryKind::File { state, inode, hash };
        }
        Ok((!patches.is_empty() || before.finding.entry != entry).then_some((entry, patches, content)))
    }

    /// The paths that the destination has of the runs, and that do not exist here. Each comes after its directory.
    fn take_gone(&mut self, found: &Findings) -> Result<Vec<(Pid, Vec<u8>)>, CaptureError> {
        let sent = self.sent.iter().map(|(path, it)| (path, &it.finding.entry.run));
        let (root, mut gone) = (self.parcel.own.tasks.nest.root(), Vec::new());
        for (path, run) in BTreeMap::from_iter(self.left_there.iter().chain(sent)) {
            if found.entries.contains_key(path) {
                continue;
            }
            let is_file = |it: &Sent| matches!(it.finding.entry.kind, EntryKind::File { .. } | EntryKind::Link(_));
            match self.parcel.as_user(*run, || Node::find(root, path)) {
                Ok(None) => gone.push((*run, bytes_of(path))),
                // Its copy would be out of date.
                _ if self.sent.get(path).is_some_and(is_file) => return Err(CaptureError::Changed(NO_LONGER_FOLLOWS)),
                _ => {}
            }
        }
        for (_, path) in &gone {
            self.sent.remove(path_of(path));
            self.left_there.remove(path_of(path));
        }
        Ok(gone)
    }
}

const NO_LONGER_FOLLOWS: &str = "one of its files has become unable to follow it";

/// What turns one content into another, apart from the size.
fn patches(before: Option<&[u8]>, now: &[u8]) -> Vec<FilePatch> {
    let mut all = Vec::<FilePatch>::new();
    for (offset, block) in (0..).step_by(BLOCK_BYTES).zip(now.chunks(BLOCK_BYTES)) {
        if before.and_then(|it| it.get(offset..offset + block.len())) == Some(block) {
            continue;
        }
        let (offset, bytes) = (offset as u64, block.to_vec());
        match all
            .last_mut()
            .filter(|last| last.offset + last.bytes.len() as u64 == offset)
        {
            Some(last) => last.bytes.extend(bytes),
            None => all.push(FilePatch { offset, bytes }),
        }
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_blocks_that_differ_are_sent() {
        let before = vec![1; 3 * BLOCK_BYTES + 5];
        let mut now = [&before[..], &[2; BLOCK_BYTES]].concat();
        now[7] = 0;
        let sent = |before| {
            Vec::from_iter(
                patches(before, &now)
                    .iter()
                    .map(|it| (it.offset as usize, it.bytes.len())),
            )
        };
        assert_eq!(
            sent(Some(&before)),
            [(0, BLOCK_BYTES), (3 * BLOCK_BYTES, BLOCK_BYTES + 5)]
        );
        assert_eq!(sent(Some(&now)), []);
        assert_eq!(sent(None), [(0, now.len())]);
    }
}
