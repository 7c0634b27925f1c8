//! Gives a blank its shim, and the rules for this node.

use super::calls::Program;
use super::devices::{Pairing, VIEW};
use super::held::Held;
use super::installation::{Calls, DOING, Installation};
use super::rivals;
use super::subject::{Arriving, Subject, is_code, tables};
use super::volumes::VolumeRules;
use dunlin_process::descriptors::{DescriptionKind, Kit};
use dunlin_process::error::{During, RestoreError};
use dunlin_process::files::FileId;
use dunlin_process::image::Essence;
use dunlin_process::numbering::FileNumbering;
use dunlin_process::space::{Mapping, MappingKind, Space};
use dunlin_proto::control::Obstacle;
use dunlin_proto::ids::Pid;
use dunlin_proto::volumes::VolumeId;
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::stat_shim::table::{self, MAX_RULES, Rule, Table};
use dunlin_sys::stat_shim::{MOUNT_CALL, OWN_CALL};
use dunlin_sys::vmcopy::{self, Span};
use dunlin_sys::{PAGE, verdict};
use rustix::fs::{AtFlags, CWD, StatxFlags, statx};
use std::collections::BTreeSet;

/// What the destination has found out before the freeze.
#[derive(Default)]
pub(crate) struct Translation {
    pairing: Pairing,
    volumes: VolumeRules,
    held: Held,
    calls: Calls,
    is_switched_off: bool,
    had_database: bool,
    /// With the table that it counts on.
    planned: Option<(Option<u64>, Installation)>,
}

impl Translation {
    /// The blank must have its mappings and its directories. It gets its first shim now, if it is sure to need one.
    pub fn prepare(blank: &Arriving<'_>, source: &FileNumbering, kit: &Kit<'_>) -> Result<Translation, RestoreError> {
        let here = super::devices::read(&ProcDir::process(blank.tracee.host), kit.files.file_root())
            .during(blank.tracee.pid, DOING)?;
        let is_view = |device| here.mounts.iter().any(|it| it.device == device && it.kind == VIEW);
        let used = if source.is_switched_off {
            &[][..]
        } else {
            &source.volumes
        };
        let ways = (&source.file_systems.volumes[..], &here.volumes[..]);
        let mut prepared = Translation {
            volumes: VolumeRules::prepare(blank, ways, used, &kit.common.renumberings)?,
            held: Held::prepare(blank.tracee.host, &blank.image.files, &source.held, is_view),
            pairing: Pairing::new(&source.file_systems, &here),
            calls: Calls::sent(&blank.image.space, &source.calls),
            is_switched_off: source.is_switched_off,
            had_database: source.had_database,
            planned: None,
        };
        let table = tables(&blank.image.space).next();
        let is_needed = prepared.volumes.has_rules()
            || prepared.pairing.changes_numbers() && !prepared.pairing.rules(&[]).is_empty();
        let is_likely = table.is_some()
            || is_needed
            || prepared.pairing.changes_numbers()
            || prepared.subject(blank).may_use_sqlite();
        if is_likely && !prepared.is_switched_off {
            let mut installation = prepared.plan(blank, table)?;
            // Without an earlier shim, the rules for devices depend on nothing that the freeze brings.
            if table.is_none() && is_needed {
                installation.make_ahead(blank.tracee, blank.memory)?;
            }
            prepared.planned = Some((table, installation));
        }
        Ok(prepared)
    }

    /// Drops what was prepared if the freeze has outdated it, or if the blank must equal the original first. The blank
    /// must have nothing of the essence yet.
    pub fn review(&mut self, blank: &Arriving<'_>, essence: &Essence, is_compared: bool) -> Result<(), RestoreError> {
        self.volumes.review(blank, essence.space.as_ref(), is_compared)?;
        let old = &blank.image.space;
        let holds = |installation: &Installation| {
            let patched = installation.patched_pages();
            let fits = |new: &Space| {
                installation.has_room_in(new) && tables(old).eq(tables(new)) && executed(old).eq(executed(new))
            };
            let is_remade = |it: &&Mapping| {
                essence.mapped_descriptions.iter().any(|other| other.start == it.start)
                    || essence.mapped_locks.iter().any(|lock| lock.start == it.start)
            };
            let remade = old.mappings.iter().filter(|it| is_code(it)).filter(is_remade);
            let mut written = essence
                .file_pages
                .iter()
                .map(|it| it.address..it.address.saturating_add(it.bytes.len() as u64))
                .chain(remade.map(|it| it.start..it.end));
            essence.space.as_ref().is_none_or(fits)
                && written.all(|range| patched.range(range).next().is_none())
                && essence.file_pages_dropped.iter().all(|page| !patched.contains(page))
        };
        let outdated = self.planned.take_if(|(_, it)| is_compared || !holds(it));
        outdated.map_or(Ok(()), |(_, it)| it.take_back(blank.tracee, blank.memory))
    }

    /// Makes the blank see the numbers that the process saw. The pager must serve its memory.
    pub fn apply(&mut self, blank: &Arriving<'_>, essence: &Essence) -> Result<(), RestoreError> {
        let (pid, host, subject) = (blank.tracee.pid, blank.tracee.host, self.subject(blank));
        let planned = self.planned.take();
        let found = tables(subject.space).find_map(|at| Some((at, table::read(|length| fetch(host, at, length))?)));
        let (table, earlier) = found.unzip();
        self.volumes.complete(blank)?;
        let (mut next, unkept) = self.next_table(pid, &subject, essence, earlier.as_ref());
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
        let may_ask_for_mounts = || {
            essence
                .seccomp
                .iter()
                .all(|filter| verdict::passes(filter, MOUNT_CALL.0, MOUNT_CALL.1))
        };
        if next.rules.iter().any(|rule| rule.renumbering != 0) && !may_ask_for_mounts() {
            let why =
                "its seccomp filter forbids statx(2), by which it would keep the inode numbers of its volume's files";
            let found = dunlin_process::obstacle::obstacle(
                pid,
                "file",
                "of a volume",
                why,
                "allow that call, or start it with --no-stat-shim",
            );
            return Err(RestoreError::Obstacles(vec![found]));
        }
        if let Some(unkept) = unkept {
            return Err(RestoreError::Obstacles(vec![unkept]));
        }
        let mut installation = match planned {
            Some((assumed, planned)) if assumed == table => planned,
            _ => self.plan(blank, table)?,
        };
        installation.make(blank.tracee, blank.memory)?;
        if next.rules.len() > MAX_RULES {
            next.rules.drain(..next.rules.len() - MAX_RULES);
            installation.flaw = Some("it has too many files open".into());
        }
        if let Some(why) = installation.flaw.as_deref().filter(|_| !next.rules.is_empty()) {
            refuse(why, "close the database, or keep the program on this node")?;
            return Err(RestoreError::Obstacles(vec![super::calls::unpatched(pid, why)]));
        }
        let unfound = installation
            .table
            .is_none()
            .then_some("no stat(2) call is found in its code");
        if let Some(why) = installation.flaw.as_deref().or(unfound) {
            refuse(why, "close the database, or keep the program on this node")?;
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

    /// It comes with the obstacle if it cannot keep the numbers of an open file.
    fn next_table(
        &mut self,
        pid: Pid,
        subject: &Subject<'_>,
        essence: &Essence,
        earlier: Option<&Table>,
    ) -> (Table, Option<Obstacle>) {
        let all_seen = earlier.map_or(&[][..], |it| &it.rules);
        let seen = &Vec::from_iter(all_seen.iter().copied().filter(|rule| !self.volumes.replaces(rule)))[..];
        let mut devices = match earlier.is_some() || self.pairing.changes_numbers() || self.volumes.has_rules() {
            true => self.pairing.rules(seen),
            false => Vec::new(),
        };
        let of_volumes = self.volumes.rules(all_seen, &self.files_apart(subject));
        let volume_rules = of_volumes.len();
        devices.splice(..0, of_volumes);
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
        let (held, unkept) = self
            .held
            .changed((pid, subject.host), (subject.files, &essence.held), [seen, &devices]);
        let is_in_volume = |number: i32| {
            subject
                .files
                .at(number)
                .and_then(|description| description.kind.volume())
                .is_some()
        };
        let databases = essence.identities.iter().filter(|(number, _)| !is_in_volume(*number));
        let copies = self.held.of_copies(subject.host, subject.files);
        let own = copies.iter().filter(|(.., file)| file.volume.is_none());
        let own = own.map(|(here, seen, _)| (*here, *seen));
        let files = BTreeSet::from_iter(databases.filter_map(each).chain(held).chain(own)).into_iter();
        let may_be_renumbered = |device| {
            devices
                .iter()
                .any(|rule| rule.device == device && rule.renumbering != 0)
        };
        let files = files.filter(|(here, shown)| table::shown(&devices, *here) != *shown || may_be_renumbered(here.0));
        let claims = Vec::from_iter(copies.iter().map(|(here, seen, _)| (*here, *seen)));
        // A file of a volume can have the inode number of a rival, and is told apart by its mount.
        let (of_volumes, of_disks) = devices.split_at(volume_rules);
        let next = Table {
            rules: files
                .map(|(here, shown)| Rule::of_file(here, shown))
                .chain(of_volumes.iter().copied())
                .chain(rivals::rules(&claims, &devices))
                .chain(of_disks.iter().copied())
                .collect(),
            had_database: !essence.identities.is_empty(),
        };
        (next, unkept)
    }

    /// The files of plain directories whose descriptions have come back from the server, on its mount.
    fn files_apart(&self, subject: &Subject<'_>) -> Vec<(VolumeId, u64)> {
        let numbered = subject.files.descriptions.iter().zip(subject.files.numbers());
        let each = numbered.filter_map(|(description, number)| {
            let DescriptionKind::Served(served) = &description.kind else {
                return None;
            };
            let mounts = self.volumes.plain_mounts(served.file.volume?)?;
            let link = ProcDir::process(subject.host).path(&format!("fd/{}", number?));
            let found = statx(CWD, link, AtFlags::empty(), StatxFlags::INO | StatxFlags::MNT_ID).ok()?;
            (!mounts.contains(&found.stx_mnt_id)).then_some((served.file.volume?, found.stx_ino))
        });
        each.collect()
    }

    fn plan(&mut self, blank: &Arriving<'_>, table: Option<u64>) -> Result<Installation, RestoreError> {
        let process = (blank.tracee.host, blank.memory);
        Installation::plan(process, &Program::of(blank.image), &mut self.calls, table).during(blank.tracee.pid, DOING)
    }

    fn subject<'a>(&self, blank: &Arriving<'a>) -> Subject<'a> {
        Subject {
            host: blank.tracee.host,
            space: &blank.image.space,
            files: &blank.image.files,
            had_database: self.had_database,
        }
    }
}

/// All that describes the executable mappings of files. The freeze makes none of them anew while this stays equal.
fn executed(space: &Space) -> impl Iterator<Item = impl PartialEq> {
    space.mappings.iter().filter(|it| is_code(it)).filter_map(|it| {
        let MappingKind::PrivateFile { file, offset } = it.kind else {
            return None;
        };
        let file = space.files.get(file as usize).map(|it| (&it.path, it.inode));
        Some((it.start, it.end, it.protection, &it.flags, &it.name, file, offset))
    })
}

pub(super) fn fetch(host: i32, address: u64, len: usize) -> Option<Vec<u8>> {
    let mut bytes = vec![0; len];
    (vmcopy::gather(host, &[Span { address, len }], &mut bytes) == Ok(len)).then_some(bytes)
}
