//! Checks that a node has the files which a service has read at its start, so that it can start there again.

use super::disk::Node;
use super::messages::{FileState, MOST_NAMED, PathRefusal, path_of};
use super::parcel::Parcel;
use super::places::{Places, is_per_machine, volume_for};
use super::{ANSWER_WITHIN, OwnFiles, TOUCH, not_compared, not_examined};
use dunlin_nest::wire::record::{Author, Question};
use dunlin_peers::failure::{nest_failure, unreachable};
use dunlin_peers::{RequestHandlers, request};
use dunlin_process::files::content::{self, Hash};
use dunlin_process::files::{is_of_package, reopen, soname_of};
use dunlin_process::obstacle::obstacle;
use dunlin_proto::control::{Failure, Obstacle};
use dunlin_proto::ids::{Pid, Slot};
use dunlin_proto::traces::{Marks, Trace};
use dunlin_sys::rights::Rights;
use dunlin_sys::stall::Subject;
use rustix::fs::{FileType, OFlags};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

/// Of a larger file, only the size is compared.
const MOST_HASHED: u64 = 1 << 20;

/// Asks which of these files a node lacks. It changes nothing.
#[derive(Debug, Serialize, Deserialize)]
struct CheckStartFiles {
    rights: Rights,
    files: Vec<StartFile>,
}

request!(CheckStartFiles, "check-start-files", Vec<PathRefusal>);

#[derive(Debug, Serialize, Deserialize)]
struct StartFile {
    path: Vec<u8>,
    /// `None` if it only has to exist.
    state: Option<FileState>,
    hash: Option<Hash>,
}

/// Gives a node the record of a service, for that node's own drain.
#[derive(Debug, Serialize, Deserialize)]
struct KeepStartFiles {
    service: u64,
    run: Option<Pid>,
    paths: Vec<Vec<u8>>,
    /// What it has written, unless it has a run whose move tells that.
    traces: Vec<Trace>,
}

request!(KeepStartFiles, "keep-start-files", ());

pub(super) fn serve(own: &Arc<OwnFiles>, handlers: &mut RequestHandlers) {
    handlers.add(own, |own, _, CheckStartFiles { rights, files }| {
        own.touch_as(rights, move |own| {
            let lacking = files
                .into_iter()
                .filter_map(|it| Some((it.path.clone(), own.lacks(&it)?.into())));
            lacking.take(MOST_NAMED).collect()
        })
    });
    handlers.add(own, |own, _, kept: KeepStartFiles| {
        let nest = &own.tasks.nest;
        let added = nest.add_start_files(kept.service, kept.run, kept.paths);
        let added = added.and_then(|()| nest.add_traces(Author::Service(kept.service), kept.traces));
        added.map_err(nest_failure)
    });
}

impl OwnFiles {
    /// The obstacles for giving the files of another node to a service that does not run. Nothing follows such a service, so
    /// the directories in which it has written must be equal. `None` if this node has no record of it.
    pub fn examine_idle_service(
        self: &Arc<Self>,
        service: u64,
        rights: &Rights,
        to: Slot,
    ) -> Result<Option<Vec<Obstacle>>, Failure> {
        if self.roots.shares_all() {
            return Ok(Some(Vec::new()));
        }
        let Some(record) = self.tasks.nest.start_files(service).map_err(nest_failure)? else {
            return Ok(None);
        };
        let lacking = self.compare_start_files((service, Pid(0)), rights, record.paths, to)?;
        if !lacking.is_empty() {
            return Ok(Some(lacking));
        }
        let found = Parcel::of_idle(self, service, rights.clone()).examine(&[], Some(to), None);
        Ok(Some(found.map_err(not_compared)?.obstacles))
    }

    /// The same for a service that runs, apart from the files that `follow` it.
    pub(super) fn examine_service(
        self: &Arc<Self>,
        who @ (service, _): (u64, Pid),
        rights: &Rights,
        to: Slot,
        follows: impl Fn(&Path) -> bool,
    ) -> Result<Vec<Obstacle>, Failure> {
        let record = self.tasks.nest.start_files(service).map_err(nest_failure)?;
        let paths = record
            .into_iter()
            .flat_map(|it| it.paths)
            .filter(|it| !follows(path_of(it)));
        self.compare_start_files(who, rights, paths.collect(), to)
    }

    /// Sends the record of a service to the node whose files it is about to get.
    pub fn pass_start_files(&self, service: u64, run: Option<Pid>, to: Slot) -> io::Result<()> {
        let paths = self.tasks.nest.start_files(service)?.map(|files| files.paths);
        let traces = match run {
            Some(_) => Vec::new(),
            None => self.traces_of_idle(service)?,
        };
        let kept = KeepStartFiles {
            service,
            run,
            paths: paths.unwrap_or_default(),
            traces,
        };
        self.tasks.peers.ask(to, &kept).map_err(io::Error::other)
    }

    /// What was forgotten or unrecorded here is of no concern to the next node. Its files are equal, or have been given up.
    fn traces_of_idle(&self, service: u64) -> io::Result<Vec<Trace>> {
        let table = self.tasks.peers.members.table();
        let registered = table
            .register
            .services
            .values()
            .filter(|known| known.instance.service == service);
        let question = Question {
            author: Author::Service(service),
            users: registered.map(|known| known.uid).collect(),
            is_urgent: false,
        };
        let mut traces = self.tasks.nest.written(question)?.traces;
        for trace in traces.iter_mut().filter(|trace| trace.marks.has(Marks::OF_CONTENT)) {
            trace.marks = trace.marks.without(Marks::OF_CONTENT) | Marks::VISITED;
        }
        Ok(traces)
    }

    fn compare_start_files(
        self: &Arc<Self>,
        (service, pid): (u64, Pid),
        rights: &Rights,
        mut paths: Vec<Vec<u8>>,
        to: Slot,
    ) -> Result<Vec<Obstacle>, Failure> {
        let (table, peers) = (self.tasks.peers.members.table(), &self.tasks.peers);
        let Some((name, _)) = table
            .register
            .services
            .iter()
            .find(|it| it.1.instance.service == service)
        else {
            return Ok(Vec::new());
        };
        let places = Places::new(self.elsewhere(), &[], Some(rights.user));
        paths.retain(|path| !places.is_void(path_of(path)) && !is_per_machine(path_of(path)));
        let describe = |own: &OwnFiles| {
            BTreeSet::from_iter(paths)
                .into_iter()
                .filter_map(|it| own.start_file(it))
                .collect()
        };
        let (files, rights) = (self.touch_as(rights.clone(), describe)?, rights.clone());
        let lacking = peers.ask_within(to, &CheckStartFiles { rights, files }, ANSWER_WITHIN);
        let lacking = lacking.map_err(|error| unreachable(&error))?;
        let (here, there) = (&self.tasks.config.name, peers.name(to));
        let name_it = |(path, why): PathRefusal| {
            let path = path_of(&path);
            let why = format!("the service {name} needs it for its next start, and {there} {why}");
            let hint = format!(
                "copy it to {there}, or start the service with `--volume {}`; `dunlin drain {here} --leave-files` ignores it",
                volume_for(path)
            );
            obstacle(pid, "file", path.display(), why, hint)
        };
        Ok(lacking.into_iter().take(MOST_NAMED).map(name_it).collect())
    }

    /// `None` if the next start would not find it on this node either.
    fn start_file(&self, path: Vec<u8>) -> Option<StartFile> {
        let node = Node::find(self.tasks.nest.root(), path_of(&path))
            .ok()?
            .filter(|node| node.is_local() && !node.is_transient(path_of(&path)))?;
        let state = match node.kind() {
            // The next start takes any version of a package, a program or a library.
            FileType::RegularFile if !is_of_package(path_of(&path)) && !is_elf(&node) => Some(node.state()),
            FileType::RegularFile | FileType::Directory => None,
            _ => return None,
        };
        Some(StartFile {
            path,
            state,
            hash: state.and_then(|_| hash_of(&node)),
        })
    }

    fn lacks(&self, file: &StartFile) -> Option<&'static str> {
        let find = |path: &Path| Node::find(self.tasks.nest.root(), path).ok().flatten();
        let Some(node) = find(path_of(&file.path)) else {
            let other_version = soname_of(path_of(&file.path)).and_then(|name| find(&name));
            return other_version.is_none().then_some("does not have it");
        };
        let is_equal = node.state().size == file.state?.size
            && node.kind() == FileType::RegularFile
            && hash_of(&node) == file.hash;
        (!is_equal).then_some("has another version of it")
    }

    fn touch_as<T: Send + 'static>(
        self: &Arc<Self>,
        rights: Rights,
        work: impl FnOnce(&OwnFiles) -> T + Send + 'static,
    ) -> Result<T, Failure> {
        let (this, subject) = (self.clone(), Subject::OfUser(rights.user, dunlin_sys::random()));
        let done = TOUCH.run(subject, move || rights.lend(|| work(&this)));
        done.map_err(io::Error::from)
            .and_then(|it| Ok(it?))
            .map_err(not_examined)
    }
}

fn hash_of(node: &Node) -> Option<Hash> {
    (node.state().size <= MOST_HASHED).then_some(())?;
    content::hash(&reopen(&node.fd, OFlags::RDONLY).ok()?, Duration::MAX).ok()?
}

fn is_elf(node: &Node) -> bool {
    let mut magic = [0; 4];
    let read = reopen(&node.fd, OFlags::RDONLY).and_then(|file| rustix::io::read(file, &mut magic));
    read.is_ok() && magic == *b"\x7fELF"
}
