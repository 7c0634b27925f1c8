//! Finds the processes that share something with others which no relay can part.
//!
//! The capture refuses each of these ties by itself. So one that is missed here costs a refusal, and no wrong result.

use super::{Member, Object, Partners};
use dunlin_process::terminal::numbers::{End, number_of};
use dunlin_sys::holders::{self, Descriptor, descriptors};
use dunlin_sys::inspect::same_description;
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::procfs::fdinfo::FdInfo;
use dunlin_tasks::processes::census;
use dunlin_tasks::processes::newcomers::is_young_child_of;
use rustix::fs::{AtFlags, FileType, OFlags, statat};
use std::cell::LazyCell;
use std::collections::BTreeMap;

/// By the end of their links in /proc.
const INDIVISIBLE: [(&str, &str); 4] = [
    ("[eventpoll]", "an epoll set"),
    ("[eventfd]", "an eventfd"),
    ("[timerfd]", "a timerfd"),
    ("inotify", "an inotify instance"),
];
const TERMINAL: &str = "a terminal";

/// Which descriptors of a file tie their processes.
#[derive(Clone, Copy, PartialEq)]
enum Holder {
    /// Those with the same open file description as this descriptor of this process.
    Sharer(i32, i32),
    Reader,
    Of(End),
}

/// The other processes, each with what it shares.
pub(super) fn ties(partners: &Partners, members: &[Member]) -> BTreeMap<Member, &'static str> {
    let mut wanted = BTreeMap::<Object, Vec<(Holder, &str)>>::new();
    for (file, holder, what) in members.iter().flat_map(|it| of_process(partners, it.1)) {
        let known = wanted.entry(file).or_default();
        known.extend((!known.contains(&(holder, what))).then_some((holder, what)));
    }
    let mut candidates = Vec::new();
    if !wanted.is_empty() {
        let programs = Vec::from_iter(
            census::all(&partners.nest)
                .into_iter()
                .filter(|it| partners.is_program(it.1)),
        );
        partners.open_files.each(&programs, &[], |host, pid, files| {
            let theirs = files
                .iter()
                .filter(|it| wanted.contains_key(&it.0) && !members.contains(&(pid, host)));
            candidates.extend(theirs.map(|it| ((pid, host), *it)));
        });
    }
    let mut found = BTreeMap::new();
    for (process @ (_, host), (file, number)) in candidates {
        let ties = |holder| match holder {
            Holder::Sharer(other, its) => same_description((other, host), (its, number)).unwrap_or(false),
            Holder::Reader => access(host, number)[0],
            Holder::Of(end) => End::shown(host, partners.nest.root()).any(|shown| shown == end),
        };
        found.extend(wanted[&file].iter().find(|it| ties(it.0)).map(|it| (process, it.1)));
    }
    // Such a child is about to close what it has inherited.
    found.retain(|(_, host), _| partners.has_started(*host) && !is_young_child_of(*host, members));
    found
}

fn of_process(partners: &Partners, host: i32) -> Vec<(Object, Holder, &'static str)> {
    let (dir, root) = (ProcDir::process(host), partners.nest.root());
    let (mut all, mut pipes) = (Vec::new(), BTreeMap::<Object, [bool; 2]>::new());
    let table = LazyCell::new(|| holders::table(host).unwrap_or_default());
    for Descriptor { number, file, kind, .. } in descriptors(host).filter(|it| it.kind != FileType::Socket) {
        let link = dir.link(&format!("fd/{number}")).unwrap_or_default();
        let name = link.to_str().and_then(|it| it.strip_prefix("anon_inode:"));
        if let Some((_, what)) = INDIVISIBLE.iter().find(|it| Some(it.0) == name) {
            let is_alone = table
                .iter()
                .any(|entry| entry.number == number && entry.references == 1);
            all.extend((!is_alone).then_some((file, Holder::Sharer(host, number), *what)));
        } else if kind == FileType::Fifo && link.is_absolute() {
            let (ways, more) = (pipes.entry(file).or_default(), access(host, number));
            *ways = [ways[0] || more[0], ways[1] || more[1]];
        }
    }
    let both_ways = pipes.into_iter().filter(|it| it.1 == [true; 2]);
    all.extend(both_ways.map(|(file, _)| (file, Holder::Reader, "a named pipe")));
    for End { number, is_master } in End::shown(host, root) {
        // Any other slave can be relayed.
        if is_master || dir.stat().is_ok_and(|it| number_of(it.terminal()) == Some(number)) {
            let slave = is_master.then(|| (format!("dev/pts/{number}"), false));
            for (path, is_master) in ["dev/ptmx", "dev/pts/ptmx"]
                .map(|it| (it.into(), true))
                .into_iter()
                .chain(slave)
            {
                let file = statat(root, path, AtFlags::empty()).map(|it| (it.st_dev, it.st_ino));
                all.extend(file.map(|file| (file, Holder::Of(End { number, is_master }), TERMINAL)));
            }
        }
    }
    all
}

/// Whether a descriptor reads, and whether it writes.
fn access(host: i32, number: i32) -> [bool; 2] {
    let text = ProcDir::process(host)
        .text(&format!("fdinfo/{number}"))
        .unwrap_or_default();
    let flags = FdInfo::parse(&text).map_or(OFlags::PATH, |it| OFlags::from_bits_retain(it.flags));
    [
        !flags.intersects(OFlags::WRONLY | OFlags::PATH),
        flags.intersects(OFlags::ACCMODE),
    ]
}
