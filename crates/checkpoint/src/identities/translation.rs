//! Gives a blank its shim, and the rules for this node.

use super::devices::Pairing;
use super::installation::{Calls, DOING, Installation};
use super::subject::{Subject, tables};
use dunlin_process::error::{During, RestoreError};
use dunlin_process::files::FileId;
use dunlin_process::image::{Essence, ProcessImage};
use dunlin_process::numbering::FileNumbering;
use dunlin_process::obstacle::{obstacle, passing};
use dunlin_process::tracee::Tracee;
use dunlin_proto::ids::Pid;
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::ptrace::registers::from_words;
use dunlin_sys::stat_shim::table::{self, MAX_RULES, Rule, Table};
use dunlin_sys::stat_shim::{OWN_CALL, legacy};
use dunlin_sys::vmcopy::{self, Span};
use dunlin_sys::{PAGE, verdict};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;

/// A process that is being restored.
pub(crate) struct Arriving<'a> {
    pub tracee: &'a Tracee,
    pub memory: &'a File,
    pub image: &'a ProcessImage,
    pub file_pages: &'a BTreeMap<u64, Vec<u8>>,
}

/// What the destination has found out before the freeze.
#[derive(Default)]
pub(crate) struct Translation {
    pairing: Pairing,
    calls: Calls,
    is_switched_off: bool,
    had_database: bool,
    /// With the table that it counts on.
    planned: Option<(Option<u64>, Installation)>,
}

impl Translation {
    /// The blank must have its mappings and its directories. Nothing in it changes.
    pub fn prepare(blank: &Arriving<'_>, source: &FileNumbering) -> Result<Translation, RestoreError> {
        let here = super::devices::read(&ProcDir::process(blank.tracee.host)).during(blank.tracee.pid, DOING)?;
        let mut prepared = Translation {
            pairing: Pairing::new(&source.file_systems, &here),
            calls: Calls::sent(&blank.image.space, &source.calls),
            is_switched_off: source.is_switched_off,
            had_database: source.had_database,
            planned: None,
        };
        let table = tables(&blank.image.space).next();
        let is_likely =
            table.is_some() || prepared.pairing.changes_numbers() || prepared.subject(blank).may_use_sqlite();
        if is_likely && !prepared.is_switched_off {
            prepared.planned = Some((table, prepared.plan(blank, table)?));
        }
        Ok(prepared)
    }

    /// Makes the blank see the numbers that the process saw. The pager must serve its memory.
    pub fn apply(&mut self, blank: &Arriving<'_>, essence: &Essence) -> Result<(), RestoreError> {
        let (pid, host, subject) = (blank.tracee.pid, blank.tracee.host, self.subject(blank));
        let planned = self.planned.take();
        let found = tables(subject.space).find_map(|at| Some((at, table::read(|length| fetch(host, at, length))?)));
        let (table, earlier) = match found {
            Some((at, earlier)) => (Some(at), Some(earlier)),
            None => (None, legacy_table(pid, &subject, essence)?),
        };
        let mut next = self.next_table(&subject, essence, earlier.as_ref());
        if earlier.is_none() && next.rules.is_empty() {
            return Ok(());
        }
        let refuse = |why: &str, hint| {
            subject
                .refusal(pid, why, hint)
                .map_or(Ok(()), |it| Err(RestoreError::Obstacles(vec![it])))
        };
        if self.is_switched_off && earlier.is_none() {
            return refuse(
                "it may get no stat shim",
                "start it without --no-stat-shim, or keep it on this node",
            );
        }
        let mut installation = match planned {
            Some((assumed, planned)) if assumed == table && essence.space.is_none() => planned,
            _ => self.plan(blank, table)?,
        };
        installation.make(blank.tracee, blank.memory)?;
        if next.rules.len() > MAX_RULES {
            next.rules.drain(..next.rules.len() - MAX_RULES);
            installation.flaw = Some("it has too many files open".into());
        }
        let unfound = installation
            .table
            .is_none()
            .then_some("no stat(2) call is found in its code");
        if let Some(why) = installation.flaw.as_deref().or(unfound) {
            refuse(why, "close the database, or keep the program on this node")?;
            tracing::warn!(%pid, "the process can see other numbers of its files, because {why}");
        }
        if let Some(at) = installation.table {
            let bytes = table::write(&next);
            // A write by /proc does not wait for a missing page. The first one was read above.
            if bytes.len() as u64 > PAGE {
                fetch(host, at, bytes.len());
            }
            vmcopy::write(blank.memory, at, &bytes).during(pid, DOING)?;
        }
        self.planned = Some((table, installation));
        Ok(())
    }

    /// After [`Translation::apply`]: where a thread goes on that has stopped between a new patch and its call.
    pub fn twin(&self, address: u64, call: i64) -> Option<u64> {
        self.planned.as_ref()?.1.twin(address, call)
    }

    fn next_table(&self, subject: &Subject<'_>, essence: &Essence, earlier: Option<&Table>) -> Table {
        let seen = earlier.map_or(&[][..], |it| &it.rules);
        let mut devices = match earlier.is_some() || self.pairing.changes_numbers() {
            true => self.pairing.rules(seen),
            false => Vec::new(),
        };
        if !essence
            .seccomp
            .iter()
            .all(|filter| verdict::passes(filter, OWN_CALL.0, OWN_CALL.1))
        {
            devices.iter_mut().for_each(|it| it.magic = 0);
        }
        // A database keeps its numbers also where no rule for its device does that.
        let each = |&(number, FileId(device, inode)): &(i32, FileId)| {
            Some((subject.identify(number)?, table::shown(seen, (device, inode))))
        };
        let files = BTreeSet::from_iter(essence.identities.iter().filter_map(each)).into_iter();
        let files = files.filter(|(here, shown)| table::shown(&devices, *here) != *shown);
        Table {
            rules: files
                .map(|(here, shown)| Rule::of_file(here, shown))
                .chain(devices.iter().copied())
                .collect(),
            had_database: !essence.identities.is_empty(),
        }
    }

    fn plan(&mut self, blank: &Arriving<'_>, table: Option<u64>) -> Result<Installation, RestoreError> {
        let (legacy, process) = (self.subject(blank).legacy_shims(), (blank.tracee.host, blank.memory));
        Installation::plan(process, blank.image, &mut self.calls, table, &legacy).during(blank.tracee.pid, DOING)
    }

    fn subject<'a>(&self, blank: &Arriving<'a>) -> Subject<'a> {
        Subject {
            host: blank.tracee.host,
            space: &blank.image.space,
            files: &blank.image.files,
            file_pages: blank.file_pages,
            had_database: self.had_database,
        }
    }
}

/// The rules of a shim of release 0.2.0. That gets no new ones, so no thread may be in it.
fn legacy_table(pid: Pid, subject: &Subject<'_>, essence: &Essence) -> Result<Option<Table>, RestoreError> {
    let read = |shim: u64| Some((shim, legacy::read(|length| fetch(subject.host, shim + PAGE, length))?));
    let Some((shim, rules)) = subject.legacy_shims().into_iter().find_map(read) else {
        return Ok(None);
    };
    let mut registers = essence.threads.iter().filter_map(|it| from_words(&it.registers));
    if registers.any(|it| it.rip - it.rip % PAGE == shim) {
        let why = "one of its threads is in the stat shim of an older release";
        return Err(RestoreError::Obstacles(vec![passing(obstacle(
            pid,
            "file",
            format_args!("process {pid}"),
            why,
            "try again",
        ))]));
    }
    Ok(Some(Table {
        rules,
        had_database: true,
    }))
}

fn fetch(host: i32, address: u64, len: usize) -> Option<Vec<u8>> {
    let mut bytes = vec![0; len];
    (vmcopy::gather(host, &[Span { address, len }], &mut bytes) == Ok(len)).then_some(bytes)
}
