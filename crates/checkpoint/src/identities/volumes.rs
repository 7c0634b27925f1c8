//! The rules for the files of volumes. A copy has other inode numbers and ctimes than its original, so a process gets a
//! renumbering for each volume that it uses.

use super::installation::DOING;
use super::subject::Arriving;
use dunlin_process::error::{During, RestoreError};
use dunlin_process::numbering::{ArrivingNumbers, UsedVolume, VolumeWay};
use dunlin_process::space::Space;
use dunlin_proto::volumes::VolumeId;
use dunlin_sys::script::Script;
use dunlin_sys::stat_shim::renumbering::{Place, ROW_BYTES, Renumbering};
use dunlin_sys::stat_shim::table::Rule;
use dunlin_sys::{PAGE, nr, vmcopy};
use rustix::mm::{MapFlags, ProtFlags};
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

/// The room for the rows of the freeze, and the unit of a renumbering's length.
const RECENT_BYTES: u64 = 64 << 10;
/// Programs and the kernel seldom choose such addresses.
const FAR_AWAY: Range<u64> = 0x2000_0000_0000..0x5000_0000_0000;
const MAP_ANONYMOUS: u32 = 0x20;
const MADV_DONTNEED: u64 = 4;

/// What a blank gets for its volumes.
#[derive(Default)]
pub(super) struct VolumeRules {
    /// How the process has reached each volume, and how it does here.
    ways: Vec<(VolumeWay, VolumeWay)>,
    used: Vec<UsedVolume>,
    /// Each with its memory in the blank, once it has some.
    numbers: BTreeMap<VolumeId, (Arc<ArrivingNumbers>, Option<Range<u64>>)>,
}

/// The rule by which a process has seen a volume.
pub(super) fn rule_of(rules: &[Rule], way: &VolumeWay) -> Option<Rule> {
    let fits = |rule: &&Rule| {
        rule.device == way.device && rule.mask == 0 && (rule.mount == 0 || way.mounts.contains(&rule.mount))
    };
    rules.iter().find(fits).copied()
}

impl VolumeRules {
    /// Gives the blank its renumberings, so that the freeze only adds a few rows.
    pub fn prepare(
        blank: &Arriving<'_>,
        (there, here): (&[VolumeWay], &[VolumeWay]),
        used: &[UsedVolume],
        numbers: &BTreeMap<(VolumeId, u64), Arc<ArrivingNumbers>>,
    ) -> Result<VolumeRules, RestoreError> {
        let pair = |new: &VolumeWay| Some((there.iter().find(|old| old.volume == new.volume)?.clone(), new.clone()));
        let mut prepared = VolumeRules {
            ways: here.iter().filter_map(pair).collect(),
            used: used.to_vec(),
            numbers: BTreeMap::new(),
        };
        for known in used {
            if let Some(numbers) = numbers.get(&(known.volume, known.tag)) {
                let room = prepared.place(blank, known, &numbers.all)?;
                prepared.numbers.insert(known.volume, (numbers.clone(), Some(room)));
            }
        }
        Ok(prepared)
    }

    /// Maps a renumbering, behind the room for the rows of the freeze.
    fn place(&self, blank: &Arriving<'_>, known: &UsedVolume, all: &Renumbering) -> Result<Range<u64>, RestoreError> {
        let length = RECENT_BYTES + (all.bytes().len() as u64).next_multiple_of(RECENT_BYTES);
        let mappings = &blank.image.space.mappings;
        // Beside the last one, both become one mapping. So their number does not grow with each move.
        let beside = mappings
            .iter()
            .find(|mapping| (mapping.start..mapping.end).contains(&known.memory.start));
        let random = || FAR_AWAY.start + dunlin_sys::random() % (FAR_AWAY.end - FAR_AWAY.start) / PAGE * PAGE;
        let starts = beside
            .map(|mapping| mapping.end)
            .into_iter()
            .chain(std::iter::repeat_with(random).take(64));
        let own = || self.numbers.values().filter_map(|(_, room)| room.as_ref());
        let is_free = |room: &Range<u64>| {
            !collides(&blank.image.space, room) && own().all(|other| other.end <= room.start || room.end <= other.start)
        };
        let room = starts
            .map(|start| start..start + length)
            .find(is_free)
            .ok_or(RestoreError::Unsound {
                pid: blank.tracee.pid,
                why: "it has no room for the numbers of its files",
            })?;

        let how = (MapFlags::PRIVATE | MapFlags::FIXED_NOREPLACE).bits() | MAP_ANONYMOUS;
        call(
            blank,
            "mmap",
            nr::MMAP,
            &[
                room.start,
                length,
                ProtFlags::READ.bits().into(),
                how.into(),
                u64::MAX,
                0,
            ],
        )?;
        vmcopy::write(blank.memory, room.start + RECENT_BYTES, all.bytes()).during(blank.tracee.pid, DOING)?;
        Ok(room)
    }

    /// Takes back the memory that the process has mapped meanwhile, or all if the blank must equal the original first.
    pub fn review(
        &mut self,
        blank: &Arriving<'_>,
        space: Option<&Space>,
        is_compared: bool,
    ) -> Result<(), RestoreError> {
        for (_, room) in self.numbers.values_mut() {
            if let Some(room) = room.take_if(|room| is_compared || space.is_some_and(|space| collides(space, room))) {
                call(blank, "munmap", nr::MUNMAP, &[room.start, room.end - room.start])?;
            }
        }
        Ok(())
    }

    /// Adds the rows of the freeze, and frees the renumberings that the process has brought. The pager must serve its memory.
    pub fn complete(&mut self, blank: &Arriving<'_>) -> Result<(), RestoreError> {
        for known in self.used.clone() {
            let Some((numbers, mut room)) = self.numbers.remove(&known.volume) else {
                continue;
            };
            let none = Renumbering::default();
            let mut recent = numbers.recent.get().unwrap_or(&none);
            let merged = (recent.bytes().len() as u64 > RECENT_BYTES).then(|| recent.over(&numbers.all));
            if merged.is_some() {
                recent = &none;
                room.take()
                    .map(|room| call(blank, "munmap", nr::MUNMAP, &[room.start, room.end - room.start]))
                    .transpose()?;
            }
            let room = room.map_or_else(
                || self.place(blank, &known, merged.as_ref().unwrap_or(&numbers.all)),
                Ok,
            )?;
            let head = recent.head(Place {
                tag: numbers.tag,
                next: room.start + RECENT_BYTES,
            });
            let bytes = [&head, &recent.bytes()[ROW_BYTES..]].concat();
            vmcopy::write(blank.memory, room.start, &bytes).during(blank.tracee.pid, DOING)?;
            // A thread may have stopped within its search of the old one, so that stays mapped. The shim repeats its call.
            let old = &known.memory;
            let holds_old = |mapping: &dunlin_process::space::Mapping| {
                mapping.protection == ProtFlags::READ.bits()
                    && mapping.kind.file().is_none()
                    && mapping.start <= old.start
                    && old.end <= mapping.end
            };
            if !old.is_empty() && blank.image.space.mappings.iter().any(holds_old) {
                call(
                    blank,
                    "madvise",
                    nr::MADVISE,
                    &[old.start, old.end - old.start, MADV_DONTNEED],
                )?;
            }
            self.numbers.insert(known.volume, (numbers, Some(room)));
        }
        Ok(())
    }

    /// Whether the process will have any rule for a volume.
    pub fn has_rules(&self) -> bool {
        !self.rules(&[], &[]).is_empty()
    }

    /// Whether a rule from before the move is one for a volume.
    pub fn replaces(&self, rule: &Rule) -> bool {
        let is_of_view = |(old, _): &(VolumeWay, VolumeWay)| !old.is_plain() && old.device == rule.device;
        rule.renumbering != 0 || rule.mount != 0 || self.ways.iter().any(is_of_view)
    }

    /// `apart` has the open files that lie in a plain directory and on another mount, with their inode numbers.
    pub fn rules(&self, earlier: &[Rule], apart: &[(VolumeId, u64)]) -> Vec<Rule> {
        let mut rules = Vec::new();
        for (old, new) in &self.ways {
            let seen = rule_of(earlier, old).unwrap_or(Rule::of_device(old.device, old.device));
            let renumbering = match self.numbers.get(&new.volume) {
                Some((_, room)) => room.as_ref().map_or(u64::MAX, |room| room.start),
                // All views show the same numbers, and a directory keeps them while its programs sleep.
                None if old.is_plain() == new.is_plain() => seen.renumbering,
                None => 0,
            };
            let whole = Rule {
                magic: if seen.magic == 0 { old.magic } else { seen.magic },
                renumbering,
                ..Rule::of_device(new.device, seen.shown)
            };
            let is_used = self.used.iter().any(|used| used.volume == new.volume);
            if !new.is_plain() {
                rules.push(whole);
            } else if renumbering != 0 || is_used && new.device != seen.shown {
                // Such a rule costs each stat(2) on that disk a second call, so only the volume's users get one.
                let files = apart.iter().filter(|(volume, _)| *volume == new.volume);
                rules.extend(files.map(|&(_, inode)| Rule {
                    mask: u64::MAX,
                    inode,
                    ..whole
                }));
                rules.extend(new.mounts.iter().map(|&mount| Rule { mount, ..whole }));
            }
        }
        rules
    }

    /// The mounts of a volume, if the process has its plain directory here.
    pub fn plain_mounts(&self, volume: VolumeId) -> Option<&[u64]> {
        let (_, new) = self
            .ways
            .iter()
            .find(|(_, new)| new.volume == volume && new.is_plain())?;
        Some(&new.mounts)
    }
}

fn collides(space: &Space, room: &Range<u64>) -> bool {
    space
        .mappings
        .iter()
        .any(|mapping| mapping.start < room.end && room.start < mapping.end)
}

fn call(blank: &Arriving<'_>, name: &'static str, number: i64, arguments: &[u64]) -> Result<(), RestoreError> {
    let mut script = Script::new(&blank.tracee.foothold.arena);
    script.call(name, number, arguments);
    blank.tracee.run(blank.tracee.host, script, DOING)
}
