//! Fills the descriptor table of a blank.
//!
//! The processes of a move may share open file descriptions. Each description is made once, and updated once during the
//! freeze, whichever process has it. [`dunlin_process::descriptors`] knows how each kind is made. What has not changed since the
//! plan is not touched. A file that is not the same here is an obstacle.

mod installing;
mod opened;
mod served;

use crate::caches::Holding;
use crate::restore::blank::Blank;
use crate::restore::scripts::run_all;
use dunlin_process::descriptors::file::{Named, NamedKind};
use dunlin_process::descriptors::kind::Making;
use dunlin_process::descriptors::nameless::Nameless;
use dunlin_process::descriptors::stream::Stream;
use dunlin_process::descriptors::{
    Common, Description, DescriptionKind, Files, Kit, Recipient, Refusal, fifo, owner, unix, unix_sockets, watches,
};
use dunlin_process::error::{During, RestoreError};
use dunlin_process::steps;
use dunlin_proto::ids::Pid;
use dunlin_sys::nr;
use dunlin_sys::rights::Rights;
use dunlin_sys::script::Script;
use installing::install_changed;
use rustix::fs::OFlags;
use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::os::fd::OwnedFd;

const O_LARGEFILE: u32 = 0o100_000;
const SEEK_SET: u64 = 0;

/// How far a move is restored, which decides what descriptions can be made.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Stage {
    /// Only this process exists, without its threads and credentials. Files in /proc cannot be opened yet.
    Alone,
    /// All processes exist.
    Complete,
}

impl Stage {
    fn has(self, description: &Description) -> bool {
        self == Stage::Complete || !description.kind.needs_all_processes()
    }
}

/// Installs the descriptors in a blank's empty table.
pub fn install_all(blank: &mut Blank, files: &Files, kit: &mut Kit<'_>) -> Result<(), RestoreError> {
    unix::call::make_own_pairs(&unix_sockets([(&blank.tracee, files)].into_iter()), kit)?;
    make_missing(blank, files, Stage::Alone, kit)?;
    install_changed(vec![(blank, files)], Stage::Alone, kit)
}

/// Updates the tables to their states in the freeze. `None` stands for one that is as planned.
pub fn correct_all<'a>(
    blanks: &mut [Blank],
    tables: impl Iterator<Item = Option<&'a Files>>,
    kit: &mut Kit<'_>,
) -> Result<(), RestoreError> {
    // The files have their content already, and the plan lacks that of large ones.
    let remade = kit.common.sockets_remade;
    let as_made = std::mem::take(&mut kit.common.as_made);
    let is_outdated = |planned: &Description| as_made.get(&planned.key).is_some_and(|made| made != planned);
    let table_of = |(blank, files): (&Blank, Option<&'a Files>)| {
        let planned = &blank.image.files;
        let same = || (remade || planned.descriptions.iter().any(is_outdated)).then(|| Cow::Owned(planned.outline()));
        files.map(Cow::Borrowed).or_else(same)
    };
    let tables = Vec::from_iter(blanks.iter().zip(tables).map(table_of));
    let (mut offsets, mut changed) = (Vec::new(), Vec::new());
    for (index, (blank, files)) in blanks.iter_mut().zip(&tables).enumerate() {
        if let Some(files) = files.as_deref() {
            kit.options = blank.tracee.options;
            offsets.extend(correct(blank, files, &as_made, kit)?.into_iter().map(|it| (index, it)));
            changed.push((blank, files));
        }
    }
    install_changed(changed, Stage::Complete, kit)?;
    steps::mark("new descriptors");
    let blanks = &*blanks;
    run_all(
        offsets
            .into_iter()
            .map(|(index, it)| (&blanks[index], blanks[index].tracee.host, it)),
        "setting offsets",
        |script, _, arguments: [u64; 3]| script.call("lseek", nr::LSEEK, &arguments),
        |_, _, _| Ok(()),
    )?;
    steps::mark("offsets");
    Ok(())
}

/// Returns the arguments of the calls of lseek(2) that are left to the blank.
fn correct(
    blank: &mut Blank,
    files: &Files,
    as_made: &BTreeMap<u64, Description>,
    kit: &mut Kit<'_>,
) -> Result<Vec<[u64; 3]>, RestoreError> {
    let pid = blank.tracee.pid;
    if !files.is_sound() {
        return Err(RestoreError::Unsound {
            pid,
            why: "a descriptor of a description that is not listed",
        });
    }
    let old = std::mem::take(&mut blank.image.files);
    make_files(pid, &blank.image.traits.rights(), files, kit)?;
    served::unstow_changed(&old, files, &mut kit.common).during(pid, "dup")?;
    let planned = BTreeMap::from_iter(old.descriptions.iter().map(|it| (it.key, it)));
    let mut offsets = Vec::new();
    for (description, number) in files.descriptions.iter().zip(files.numbers()) {
        let before = as_made
            .get(&description.key)
            .or(planned.get(&description.key).copied())
            .filter(|before| *before != description);
        // Every process that shares the description has the same state of it.
        let Some(before) = before.filter(|_| kit.common.corrected.insert(description.key)) else {
            continue;
        };
        if let Some(number) = number.filter(|_| kit.common.stowed.contains_key(&description.key)) {
            if kit.common.stowed[&description.key].position != description.position {
                offsets.push([number as u64, description.position, SEEK_SET]);
            }
        } else if !change(blank, before, description, kit)? {
            kit.common.forget(description.key);
        }
    }
    blank.image.files = files.clone();
    steps::mark("changed descriptions");
    make_missing(blank, files, Stage::Complete, kit)?;
    steps::mark("new descriptions");
    Ok(offsets)
}

/// Makes the files that travel, or updates their content.
pub fn make_files(pid: Pid, rights: &Rights, files: &Files, kit: &mut Kit<'_>) -> Result<(), RestoreError> {
    let Common { nameless, tag, .. } = &mut kit.common;
    let updated = nameless.update(
        pid,
        &files.nameless,
        |file| files.is_temporary(file),
        rights,
        &kit.files,
        tag,
    );
    let renewed = updated
        .during(pid, "making files that travel")?
        .map_err(|obstacle| RestoreError::Obstacles(vec![*obstacle]))?;
    for description in &files.descriptions {
        if let DescriptionKind::Nameless(Nameless(id)) = &description.kind
            && renewed.contains(id)
        {
            kit.common.forget(description.key);
        }
    }
    Ok(())
}

/// Makes the connections that need the descriptors of all processes of a move.
pub fn connect(blanks: &mut [Blank], kit: &mut Kit<'_>) -> Result<(), RestoreError> {
    unix::call::connect_all(&sockets(blanks), kit)?;
    for blank in blanks.iter_mut() {
        if blank
            .image
            .files
            .descriptions
            .iter()
            .all(|description| Stage::Alone.has(description))
        {
            continue;
        }
        kit.options = blank.tracee.options;
        let files = std::mem::take(&mut blank.image.files);
        let installed = make_missing(blank, &files, Stage::Complete, kit)
            .and_then(|()| install_changed(vec![(blank, &files)], Stage::Complete, kit));
        blank.image.files = files;
        installed?;
    }
    let rights = rights(blanks);
    watches::connect(&recipients(blanks, &rights), false, kit)?;
    blanks.iter().for_each(|blank| served::stow(blank, &mut kit.common));
    kit.common.nameless.forget_attributes();
    Ok(())
}

/// Like [`connect`], but during the freeze, with the complete state. Descriptions that are no longer needed are closed.
/// For instance, if the program has closed one end of a pipe, the other end must see that.
pub fn connect_at_last(blanks: &[Blank], kit: &mut Kit<'_>) -> Result<(), RestoreError> {
    // Forked workers list the same descriptions.
    let mut lists = Vec::from_iter(
        blanks
            .iter()
            .map(|it| Vec::from_iter(it.files().descriptions.iter().map(|it| it.key))),
    );
    lists.dedup();
    let listed = BTreeSet::from_iter(lists.concat());
    kit.common.descriptions.retain(|key, _| listed.contains(key));
    kit.common.made.retain(|key, _| listed.contains(key));
    let is_closed = |id: &u64| {
        blanks
            .iter()
            .flat_map(|blank| blank.files().fifos())
            .all(|fifo| fifo.id != *id)
    };
    for id in Vec::from_iter(kit.common.fifos.keys().copied().filter(is_closed)) {
        fifo::forget(id, kit).during(blanks[0].tracee.pid, "removing a named pipe")?;
    }
    let rights = rights(blanks);
    let all = recipients(blanks, &rights);

    unix::make::fill(&sockets(blanks), kit)?;
    watches::connect(&all, true, kit)?;
    owner::set(&all)?;
    // The view takes note of the leases that it finds now.
    served::bind(&all, kit)?;
    steps::mark("watches and openings");
    for blank in blanks {
        let sealed = kit.common.nameless.seal(&blank.files().nameless);
        sealed.during(blank.tracee.pid, "sealing memory")?;
    }
    // The mappings are corrected later, and need this memory and these files.
    kit.common = Common {
        copies: std::mem::take(&mut kit.common.copies),
        tag: std::mem::take(&mut kit.common.tag),
        shared: std::mem::take(&mut kit.common.shared),
        nameless: std::mem::take(&mut kit.common.nameless),
        deleted_directories: std::mem::take(&mut kit.common.deleted_directories),
        segments: std::mem::take(&mut kit.common.segments),
        renamings: std::mem::take(&mut kit.common.renamings),
        ..Common::default()
    };
    Ok(())
}

/// Has the processes listen at their unix sockets.
pub fn listen(blanks: &[Blank]) -> Result<(), RestoreError> {
    unix::make::listen(&sockets(blanks))
}

fn sockets(blanks: &[Blank]) -> unix::sockets::Sockets<'_> {
    unix_sockets(blanks.iter().map(|blank| (&blank.tracee, blank.files())))
}

fn rights(blanks: &[Blank]) -> Vec<Rights> {
    blanks.iter().map(|blank| blank.image.traits.rights()).collect()
}

fn recipients<'a>(blanks: &'a [Blank], rights: &'a [Rights]) -> Vec<Recipient<'a>> {
    let recipient = |(blank, rights): (&'a Blank, &'a Rights)| Recipient {
        tracee: &blank.tracee,
        rights,
        files: &blank.image.files,
    };
    blanks.iter().zip(rights).map(recipient).collect()
}

fn make_missing(blank: &Blank, files: &Files, stage: Stage, kit: &mut Kit<'_>) -> Result<(), RestoreError> {
    let mut obstacles = Vec::new();
    for description in &files.descriptions {
        let is_there =
            kit.common.descriptions.contains_key(&description.key) || kit.common.stowed.contains_key(&description.key);
        if is_there || is_path(description) || !stage.has(description) {
            continue;
        }
        match make(blank, description, kit)? {
            Ok(fd) => kit.common.keep(description.key, fd),
            Err(obstacle) => obstacles.push(*obstacle),
        }
    }
    if obstacles.is_empty() {
        Ok(())
    } else {
        Err(RestoreError::Obstacles(obstacles))
    }
}

impl Blank {
    /// Call this before a move loses or gains a blank. The freeze corrects a description by the plan of the first blank that
    /// has it, and that may be another one afterwards.
    pub fn note_descriptions(blanks: &[Blank], common: &mut Common) {
        for description in blanks.iter().flat_map(|blank| &blank.files().descriptions) {
            common
                .as_made
                .entry(description.key)
                .or_insert_with(|| description.clone());
        }
    }

    /// Gives up a blank whose process has ended. The others may need the descriptions that only it has open here.
    pub fn give_up(self, common: &mut Common) -> Result<(), RestoreError> {
        let stowed = common
            .stowed
            .iter()
            .filter(|(_, stowed)| stowed.host == self.tracee.host);
        for key in Vec::from_iter(stowed.map(|(key, _)| *key)) {
            common.unstow(key).during(self.tracee.pid, "dup")?;
        }
        Ok(())
    }

    /// The files that it holds.
    pub fn holding(&self) -> Holding<'_> {
        Holding::of(self.tracee.host, &self.image)
    }

    /// Makes a process group the foreground group of the session's terminal. Nothing happens unless this process has that open.
    pub fn set_foreground(&self, group: Option<i32>) -> Result<(), RestoreError> {
        const TIOCSPGRP: u64 = 0x5410;
        let files = &self.image.files;
        let own = self.image.lineage.own_terminal.map(|it| it.number);
        let is_it = |kind: &DescriptionKind| match kind {
            DescriptionKind::Stream(it) => own.is_none() && it.stream == Stream::TERMINAL,
            DescriptionKind::Pty(it) => own == Some(it.number),
            _ => false,
        };
        let mut table = files.table.iter();
        let terminal = table.find(|d| is_it(&files.descriptions[d.description as usize].kind));
        let group = group.and_then(|group| self.image.lineage.inner.seen(Pid(group)));
        let (Some(terminal), Some(Pid(group))) = (terminal, group) else {
            return Ok(());
        };
        let mut script = Script::new(&self.tracee.foothold.arena);
        let group = script.bytes(&group.to_ne_bytes());
        // If the group has just ended, the terminal has no foreground group. The same would happen at its home.
        script.attempt(
            "ioctl(TIOCSPGRP)",
            nr::IOCTL,
            &[terminal.number as u64, TIOCSPGRP, group.address],
        );
        self.tracee
            .run(self.tracee.host, script, "putting a process group in front")
    }
}

fn is_path(description: &Description) -> bool {
    matches!(
        description.kind,
        DescriptionKind::Named(Named {
            kind: NamedKind::Path,
            ..
        })
    )
}

/// Updates an existing description. Returns `false` if it must be made anew.
fn change(blank: &Blank, before: &Description, now: &Description, kit: &mut Kit<'_>) -> Result<bool, RestoreError> {
    /// The flags that fcntl(2) can change.
    const SETTABLE: u32 = 0o2000 | 0o4000 | 0o40_000 | 0o1_000_000 | 0o20_000;
    let pid = blank.tracee.pid;
    if (before.flags ^ now.flags) & !(SETTABLE | O_LARGEFILE) != 0 || before.parted != now.parted {
        return Ok(false);
    }
    let Some(fd) = kit.common.descriptions.get(&now.key) else {
        return Ok(false);
    };
    if before.flags != now.flags {
        rustix::fs::fcntl_setfl(fd, OFlags::from_bits_retain(now.flags & SETTABLE)).during(pid, "setting flags")?;
    }
    let rights = blank.image.traits.rights();
    let changed = now.kind.change(&before.kind, &mut making(blank, &rights, now, kit))?;
    if changed && let Some(fd) = kit.common.descriptions.get(&now.key) {
        now.kind.set_offset(fd, now.position).during(pid, "setting offsets")?;
    }
    Ok(changed)
}

fn make(blank: &Blank, description: &Description, kit: &mut Kit<'_>) -> Result<Result<OwnedFd, Refusal>, RestoreError> {
    let rights = blank.image.traits.rights();
    let made = description.kind.make(&mut making(blank, &rights, description, kit))?;
    if let Ok(fd) = &made {
        let set = description.kind.set_offset(fd, description.position);
        set.during(blank.tracee.pid, "setting offsets")?;
        if let Some(ticket) = description.parted {
            dunlin_sys::parted_offset::part(fd, ticket).during(blank.tracee.pid, "parting an offset")?;
        }
    }
    Ok(made)
}

fn making<'a, 'kit>(
    blank: &'a Blank,
    rights: &'a Rights,
    description: &Description,
    kit: &'a mut Kit<'kit>,
) -> Making<'a, 'kit> {
    Making {
        tracee: &blank.tracee,
        rights,
        key: description.key,
        flags: OFlags::from_bits_retain(description.flags),
        kit,
    }
}
