//! Gives the epoll sets of restored processes their watches.

use crate::descriptors::epoll::{Given, Watch, Watches};
use crate::descriptors::kind::Making;
use crate::descriptors::{Description, DescriptionKind, Files, Kit, Recipient};
use crate::error::{During, RestoreError};
use crate::tracee::install::Wanted;
use dunlin_sys::nr;
use dunlin_sys::procfs::special;
use dunlin_sys::script::Script;
use rustix::event::epoll;
use rustix::fs::OFlags;
use std::collections::BTreeMap;
use std::os::fd::AsRawFd;

const ADD: u64 = 1;
const DELETE: u64 = 2;
const ONESHOT: u32 = 1 << 30;
/// EPOLLEXCLUSIVE, EPOLLWAKEUP, EPOLLONESHOT and EPOLLET: the flags that a watch keeps after it has fired.
const KEPT_FLAGS: u32 = 0xf << 28;
/// All event bits: IN, PRI, OUT, ERR, HUP, RDNORM, RDBAND, WRNORM, WRBAND, MSG and RDHUP.
const ALL_EVENTS: u32 = 0x27df;
/// The most watches in one set that we accept from a peer.
const MAX_WATCHES: usize = 1 << 22;

/// Fills all epoll sets of the moved processes, and can be called again after changes. Watches that have fired are
/// restored only in the `last` call, when their targets have their content.
pub fn connect(blanks: &[Recipient<'_>], last: bool, kit: &mut Kit<'_>) -> Result<(), RestoreError> {
    let mut done = Vec::new();
    let all = blanks.iter().flat_map(|blank| &blank.files.descriptions);
    if !all.clone().any(|it| matches!(it.kind, DescriptionKind::Epoll(_))) {
        return Ok(());
    }
    let all: BTreeMap<u64, &Description> = all.map(|description| (description.key, description)).collect();
    for blank in blanks {
        let files = blank.files;
        for descriptor in &files.table {
            let description = &files.descriptions[descriptor.description as usize];
            let DescriptionKind::Epoll(Watches(watches)) = &description.kind else {
                continue;
            };
            if !done.contains(&description.key) {
                done.push(description.key);
                Set {
                    blank,
                    number: descriptor.number,
                    key: description.key,
                    all: &all,
                }
                .connect(watches, last, kit)?;
            }
        }
    }
    Ok(())
}

/// An epoll set, and a process that has it.
struct Set<'a> {
    blank: &'a Recipient<'a>,
    number: i32,
    key: u64,
    /// All descriptions of the move by key.
    all: &'a BTreeMap<u64, &'a Description>,
}

impl Set<'_> {
    fn connect(&self, watches: &[Watch], last: bool, kit: &mut Kit<'_>) -> Result<(), RestoreError> {
        let pid = self.blank.tracee.pid;
        if watches.len() > MAX_WATCHES {
            return Err(RestoreError::Unsound {
                pid,
                why: "an epoll set beyond every bound",
            });
        }
        let made = |key: &u64| {
            kit.common.made.get(key).copied().ok_or(RestoreError::Unsound {
                pid,
                why: "an epoll set that watches what is not there",
            })
        };
        let set = made(&self.key)?;
        kit.options = self.blank.tracee.options;
        let mut wanted = BTreeMap::new();
        for watch in watches.iter().filter(|watch| last || !has_fired(watch)) {
            wanted.insert(*watch, made(&watch.target)?);
        }
        let mut given = kit.common.given.remove(&self.key).unwrap_or_default();
        if given.made != set {
            given = Given::default();
        }
        // If a target was made anew, the kernel removed its watches when the last old descriptor was closed.
        given
            .watches
            .retain(|watch, made| kit.common.made.get(&watch.target) == Some(made));
        let fired: Vec<Watch> = wanted
            .keys()
            .filter(|w| has_fired(w) && !given.watches.contains_key(w))
            .copied()
            .collect();
        // Making a watch fire also removes the events of all others from the set. So remove them all and add them again
        // afterwards.
        let stale = given
            .watches
            .iter()
            .filter(|(w, made)| !fired.is_empty() || wanted.get(w) != Some(made));
        let stale: Vec<Watch> = stale.map(|(watch, _)| *watch).collect();
        self.control(DELETE, &stale, kit)?;
        given.watches.retain(|watch, _| !stale.contains(watch));
        if !fired.is_empty() {
            let armed: Vec<Watch> = fired
                .iter()
                .map(|w| Watch {
                    events: w.events | ALL_EVENTS,
                    ..*w
                })
                .collect();
            self.control(ADD, &armed, kit)?;
            let readied = self.make_ready(&fired, kit)?;
            self.drain_events(&fired, kit)?;
            self.make_unready(readied, kit)?;
        }
        let missing = wanted
            .keys()
            .filter(|w| !given.watches.contains_key(w) && !fired.contains(w));
        let missing: Vec<Watch> = missing.copied().collect();
        self.control(ADD, &missing, kit)?;
        kit.common.given.insert(
            self.key,
            Given {
                made: set,
                watches: wanted,
            },
        );
        Ok(())
    }

    /// Adds or removes watches.
    fn control(&self, operation: u64, watches: &[Watch], kit: &mut Kit<'_>) -> Result<(), RestoreError> {
        let files = self.blank.files;
        let here = |watch: &Watch| {
            let found = files.table.binary_search_by_key(&watch.number, |d| d.number);
            found.is_ok_and(|at| files.descriptions[files.table[at].description as usize].key == watch.target)
        };
        let (direct, others): (Vec<Watch>, Vec<Watch>) = watches.iter().partition(|watch| here(watch));
        for some in direct.chunks(4096) {
            let mut script = Script::new(&self.blank.tracee.foothold.arena);
            some.iter()
                .for_each(|watch| self.add_control(&mut script, operation, watch));
            self.blank
                .tracee
                .run(self.blank.tracee.host, script, "filling an epoll set")?;
        }
        for watch in others {
            self.lend(watch, kit)?;
            let mut script = Script::new(&self.blank.tracee.foothold.arena);
            self.add_control(&mut script, operation, &watch);
            let ran = self
                .blank
                .tracee
                .run(self.blank.tracee.host, script, "filling an epoll set");
            self.give_back(files, watch, kit)?;
            ran?;
        }
        Ok(())
    }

    fn add_control(&self, script: &mut Script<'_>, operation: u64, watch: &Watch) {
        let event = script.bytes(&[&watch.events.to_le_bytes()[..], &watch.data.to_le_bytes()].concat());
        let arguments = [self.number as u64, operation, watch.number as u64, event.address];
        script.call("epoll_ctl", nr::EPOLL_CTL, &arguments);
    }

    /// Installs the target under the number that it had when it was added.
    fn lend(&self, watch: Watch, kit: &mut Kit<'_>) -> Result<(), RestoreError> {
        let displaced = self.blank.files.at(watch.number).map(|it| it.key);
        for key in displaced.into_iter().chain([watch.target]) {
            kit.common.unstow(key).during(self.blank.tracee.pid, "dup")?;
        }
        self.install(watch.target, watch.number, true, kit)
    }

    fn give_back(&self, files: &Files, watch: Watch, kit: &mut Kit<'_>) -> Result<(), RestoreError> {
        match files.table.binary_search_by_key(&watch.number, |d| d.number) {
            Ok(at) => {
                let descriptor = &files.table[at];
                let key = files.descriptions[descriptor.description as usize].key;
                self.install(key, watch.number, descriptor.close_on_exec, kit)
            }
            Err(_) => {
                let mut script = Script::new(&self.blank.tracee.foothold.arena);
                script.call("close", nr::CLOSE, &[watch.number as u64]);
                self.blank
                    .tracee
                    .run(self.blank.tracee.host, script, "closing a descriptor")
            }
        }
    }

    fn install(&self, key: u64, number: i32, close_on_exec: bool, kit: &mut Kit<'_>) -> Result<(), RestoreError> {
        let pid = self.blank.tracee.pid;
        let fd = kit.common.descriptions.get(&key).cloned();
        let fd = fd.ok_or(RestoreError::Unsound {
            pid,
            why: "an epoll set that watches what is not there",
        })?;
        let wanted = Wanted {
            fd,
            number,
            close_on_exec,
        };
        kit.install(self.blank.tracee, vec![wanted])
    }

    fn making<'m, 'kit>(&'m self, description: &Description, kit: &'m mut Kit<'kit>) -> Making<'m, 'kit> {
        Making {
            tracee: self.blank.tracee,
            rights: self.blank.rights,
            key: description.key,
            flags: OFlags::from_bits_retain(description.flags),
            kit,
        }
    }

    /// Makes the targets readable that are not ready for anything. Returns those, so that it can be undone.
    fn make_ready(&self, fired: &[Watch], kit: &mut Kit<'_>) -> Result<Vec<u64>, RestoreError> {
        let pid = self.blank.tracee.pid;
        let mut readied = Vec::new();
        for watch in fired {
            let Some(description) = self.all.get(&watch.target) else {
                continue;
            };
            let mut making = self.making(description, kit);
            if description
                .kind
                .make_readable(&mut making)
                .during(pid, "letting a watch fire")?
            {
                readied.push(watch.target);
            }
        }
        Ok(readied)
    }

    fn make_unready(&self, readied: Vec<u64>, kit: &mut Kit<'_>) -> Result<(), RestoreError> {
        let pid = self.blank.tracee.pid;
        for key in readied {
            let Some(description) = self.all.get(&key) else {
                continue;
            };
            let mut making = self.making(description, kit);
            description
                .kind
                .undo_readable(&mut making)
                .during(pid, "letting a watch fire")?;
        }
        Ok(())
    }

    /// Takes all events out of the set, so that the watches have fired. Every target must be ready for something.
    fn drain_events(&self, fired: &[Watch], kit: &Kit<'_>) -> Result<(), RestoreError> {
        let pid = self.blank.tracee.pid;
        let set = kit.common.descriptions.get(&self.key).ok_or(RestoreError::Unsound {
            pid,
            why: "an epoll set that is not there",
        })?;
        let mut events = Vec::with_capacity(fired.len().min(4096));
        let no_time = rustix::event::Timespec { tv_sec: 0, tv_nsec: 0 };
        loop {
            events.clear();
            epoll::wait(set, rustix::buffer::spare_capacity(&mut events), Some(&no_time))
                .during(pid, "letting a watch fire")?;
            if events.is_empty() {
                break;
            }
        }
        let own = dunlin_sys::procfs::ProcDir::own();
        let text = own
            .text(&format!("fdinfo/{}", set.as_raw_fd()))
            .during(pid, "reading an epoll set")?;
        let armed = special::watches(&text).during(pid, "reading an epoll set")?;
        match armed.iter().find(|watch| watch.events & !KEPT_FLAGS != 0) {
            None => Ok(()),
            Some(watch) => Err(RestoreError::Obstacles(vec![crate::obstacle::obstacle(
                pid,
                "descriptor",
                format_args!("fd {} (an epoll set)", self.number),
                format!(
                    "it has told an event of descriptor {} that was to be told once (EPOLLONESHOT), and the descriptor is \
                     ready for nothing, so that this cannot be made so again",
                    watch.number
                ),
                "try again: such a state lasts as long as the program handles the event",
            )])),
        }
    }
}

fn has_fired(watch: &Watch) -> bool {
    watch.events & ONESHOT != 0 && watch.events & !KEPT_FLAGS == 0
}
