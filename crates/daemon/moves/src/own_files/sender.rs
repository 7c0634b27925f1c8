//! Keeps the copies of one move up to date: before the plans are sent, just before the freeze, and in it.
//!
//! It keeps the content that it has sent, so that the freeze sends only the blocks that differ.

use super::ANSWER_WITHIN;
use super::comparison::{CompareError, Comparison, Progress};
use super::disk::Node;
use super::findings::{Compared, Finding, Findings, below};
use super::messages::{EntryKind, FileEntry, FilePatch, PlaceFiles, bytes_of, path_of};
use super::parcel::{Parcel, Records};
use dunlin_checkpoint::capture::Source;
use dunlin_peers::events::unix_ms;
use dunlin_process::error::CaptureError;
use dunlin_proto::ids::{MoveId, Pid, Slot};
use dunlin_proto::traces::{Marks, Trace};
use dunlin_sys::mutex::lock;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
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
    /// What the destination's record has got.
    told: BTreeMap<(Pid, PathBuf), Marks>,
    /// The last comparison, and the [`Findings::forgettings`] of that time.
    compared: Compared,
    forgettings: u64,
    is_frozen: bool,
    /// A file that has changed in this second or later may have come during the move. The clock of files lags.
    began: i64,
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
            told: BTreeMap::new(),
            compared: Compared::default(),
            forgettings: 0,
            is_frozen: false,
            began: (unix_ms() / 1000) as i64 - 1,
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
        self.look_and_send(sources, may_return)
    }

    /// Sends what has changed since, and gets ready for the freeze.
    pub(crate) fn refresh(&mut self, sources: &[&Source]) -> Result<(), CaptureError> {
        self.look_and_send(sources, false)?;
        let (parcel, (begin, has_begun), (answer, answered)) = (self.parcel.clone(), mpsc::channel(), mpsc::channel());
        dunlin_sys::threads::spawn("own files", move || {
            has_begun.recv().map(|()| drop(answer.send(parcel.records(true))))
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
        // Without a refresh, nothing was looked at since the destination has told what the runs have left there.
        self.is_frozen = answer.is_some();
        let records = answer.unwrap_or_else(|| self.parcel.records(true))?;
        let mut found = self.parcel.find(sources, &records, true)?;
        if found.forgettings != self.forgettings && self.is_frozen {
            return Err(CompareError::TooLarge.into());
        }
        Comparison::make(&self.parcel, &mut found, self.to, Some(self))?;
        self.parcel.keep_limits(&mut found);
        self.send(found, false)
    }

    /// The move is committed. The end of the drain stores this, and syncs the files.
    pub(crate) fn commit(&self) {
        let own_ones = self.sent.values().filter(|sent| !sent.finding.is_passage());
        let sent = own_ones.map(|sent| &sent.finding.entry);
        let entries = BTreeMap::from_iter(
            self.compared
                .equal
                .values()
                .chain(sent)
                .map(|entry| (&entry.path[..], entry)),
        );
        if self.sent.is_empty() && entries.is_empty() && self.told.is_empty() {
            return;
        }
        let own = &self.parcel.own;
        own.left.note(&entries, &self.parcel.services());
        let changed = self.sent.keys().chain(self.told.keys().map(|(_, path)| path));
        let directories = changed.filter_map(|path| path.parent()).map(bytes_of);
        lock(&own.unsynced).entry(self.to).or_default().extend(directories);
    }

    fn look_and_send(&mut self, sources: &[&Source], asks: bool) -> Result<(), CaptureError> {
        let mut found = self.parcel.examine(sources, Some(self.to), Some(self))?;
        self.compared = std::mem::take(&mut found.compared);
        self.forgettings = found.forgettings;
        self.send(found, asks)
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
        let gone = self.take_gone(&mut found)?;
        let traces = self.take_traces(&found);
        let of_runs = traces
            .iter()
            .flat_map(|(run, traces)| traces.iter().map(|trace| (*run, trace)));
        let removed = of_runs.filter(|(_, trace)| trace.marks == Marks::REMOVED);
        let mut removed = Vec::from_iter(removed.map(|(run, trace)| (run, trace.path.clone())));
        removed.extend(
            gone.iter()
                .filter(|(_, path)| found.removed.contains_key(path_of(path)))
                .cloned(),
        );
        if entries.is_empty() && gone.is_empty() && traces.is_empty() && !asks {
            return Ok(());
        }
        let request = PlaceFiles {
            by: self.by,
            rights: self.parcel.rights(),
            services: self.parcel.services(),
            entries,
            gone,
            removed,
            traces,
        };
        let placed = self.parcel.own.tasks.peers.ask_within(self.to, &request, ANSWER_WITHIN);
        let placed = placed.map_err(CompareError::from)?;
        let left = placed
            .left
            .into_iter()
            .filter(|(run, _)| self.parcel.runs.contains_key(run));
        self.left_there
            .extend(left.map(|(run, path)| (path_of(&path).into(), run)));
        self.parcel.refuse(&mut found, placed.refusals);
        self.parcel.refuse_surplus(&mut found, placed.surplus);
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
        if finding.is_passage() && sent.is_some_and(|sent| sent.finding.is_lacked && sent.finding.id == finding.id) {
            return Ok(None);
        }
        let EntryKind::File { state, inode, .. } = entry.kind else {
            return Ok(sent
                .is_none_or(|it| it.finding.entry != entry)
                .then(|| (entry, Vec::new(), Vec::new())));
        };
        let is_same = |it: &Sent| (it.finding.id, it.finding.changed) == (finding.id, finding.changed);
        if sent.is_some_and(|it| {
            is_same(it) && it.is_settled && it.finding.is_file() && !it.finding.is_held && !finding.is_held
        }) {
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

    /// The paths that the destination has of the runs, and that do not exist here. Each comes after its directory. The files
    /// among them that were sent count as removed from now on, because the destination may have had its own before.
    fn take_gone(&mut self, found: &mut Findings) -> Result<Vec<(Pid, Vec<u8>)>, CaptureError> {
        let (root, mut gone) = (self.parcel.own.tasks.nest.root(), Vec::new());
        for (path, run) in self.maybe_gone(found) {
            let sent = self.sent.get(&path).map(|sent| &sent.finding);
            let is_file =
                sent.is_some_and(|sent| matches!(sent.entry.kind, EntryKind::File { .. } | EntryKind::Link(_)));
            match self.parcel.as_user(run, || Node::find(root, &path)) {
                Ok(None) => {
                    if is_file && !self.parcel.runs[&run].places.is_cache(&path) {
                        found.removed.insert(path.clone(), run);
                    }
                    gone.push((run, bytes_of(&path)));
                }
                // Its copy would be out of date.
                _ if is_file => return Err(CaptureError::Changed(NO_LONGER_FOLLOWS)),
                _ => {}
            }
        }
        for (_, path) in &gone {
            self.sent.remove(path_of(path));
            self.left_there.remove(path_of(path));
        }
        Ok(gone)
    }

    /// The freeze looks at a file that the runs have not written only if they have removed or replaced it, or a directory above.
    fn maybe_gone(&self, found: &Findings) -> BTreeMap<PathBuf, Pid> {
        let of_sent = |(path, sent): (&PathBuf, &Sent)| (path.clone(), sent.finding.entry.run);
        let of_left = |(path, run): (&PathBuf, &Pid)| (path.clone(), *run);
        let is_missed = |path: &PathBuf| !found.entries.contains_key(path);
        let missed = self.sent.iter().filter(|(path, _)| is_missed(path));
        if !self.is_frozen {
            let left = self.left_there.iter().filter(|(path, _)| is_missed(path));
            return left.map(of_left).chain(missed.map(of_sent)).collect();
        }
        // A comparison can meet a name that is newer than its record. The record forgets such a name when it has gone again.
        let is_young = |finding: &Finding| finding.changed.0 >= self.began;
        let is_recorded = |finding: &Finding| !finding.is_lacked && !finding.is_passage();
        let written = missed.filter(|(_, sent)| is_recorded(&sent.finding) || is_young(&sent.finding));
        let mut all = BTreeMap::from_iter(written.map(of_sent));
        let tops = all
            .keys()
            .chain(found.removed.keys())
            .chain(found.compared.directories.keys());
        for top in Vec::from_iter(tops.cloned()) {
            all.extend(below(&self.left_there, &top).map(of_left));
            all.extend(below(&self.sent, &top).map(of_sent));
        }
        all.retain(|path, _| is_missed(path));
        all
    }

    /// What the destination's record still lacks.
    fn take_traces(&mut self, found: &Findings) -> BTreeMap<Pid, Vec<Trace>> {
        let written = found
            .entries
            .iter()
            .filter(|(_, finding)| !finding.is_lacked && !finding.is_passage());
        let named = written
            .chain(&found.uncertain)
            .map(|(path, finding)| match finding.marks.is_empty() {
                // It is open for writing.
                true => (finding.entry.run, path, Marks::WRITTEN),
                false => (finding.entry.run, path, finding.marks),
            });
        let trees = found.trees.iter().map(|(path, tree)| (tree.run, path, Marks::VISITED));
        let removed = found.removed.iter().filter(|(path, _)| !self.told_as_new(path));
        let removed = Vec::from_iter(removed.map(|(path, run)| (*run, path, Marks::REMOVED)));
        let mut news = BTreeMap::<Pid, Vec<Trace>>::new();
        for (run, path, marks) in named.chain(trees).chain(removed) {
            let told = self.told.entry((run, path.clone())).or_default();
            if !marks.without(*told).is_empty() {
                news.entry(run).or_default().push(Trace::new(path, marks));
            }
            // A name that comes again may be removed again.
            *told = told.without(Marks::REMOVED) | marks;
        }
        news
    }

    /// Whether a name has come and gone during the move, which is of no concern to the next one.
    fn told_as_new(&self, path: &Path) -> bool {
        let mut runs = self.parcel.runs.keys();
        runs.any(|run| {
            self.told
                .get(&(*run, path.to_owned()))
                .is_some_and(|marks| marks.has(Marks::NEW))
        })
    }
}

impl Progress for Sender {
    fn by(&self) -> MoveId {
        self.by
    }

    fn has_placed(&self, path: &Path) -> bool {
        self.sent.get(path).is_some_and(|sent| !sent.finding.is_passage())
    }

    fn names_in(&self, directory: &Path) -> Vec<Vec<u8>> {
        let children = below(&self.sent, directory).filter(|(path, _)| path.parent() == Some(directory));
        let names = children.filter_map(|(path, _)| path.file_name());
        names.map(|name| name.as_bytes().to_vec()).collect()
    }

    fn earlier(&self) -> Option<&Compared> {
        self.is_frozen.then_some(&self.compared)
    }
}

impl From<CompareError> for CaptureError {
    fn from(error: CompareError) -> CaptureError {
        match error {
            CompareError::TooLarge => {
                CaptureError::Changed("too many of its files have changed just before the freeze")
            }
            CompareError::Files(error) => error.into(),
            CompareError::Peer(error) => io::Error::other(error).into(),
        }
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
