//! Finds and makes pseudo-terminals by their numbers in the nest's /dev/pts.

use super::open_master;
use crate::halts::Halts;
use crate::obstacle::{obstacle, passing};
use dunlin_proto::control::Obstacle;
use dunlin_proto::ids::Pid;
use dunlin_sys::foothold::take_descriptor;
use dunlin_sys::holders::{self, Descriptor};
use dunlin_sys::procfs::{ProcDir, special};
use dunlin_sys::tty::{self, Query};
use rustix::fs::{AtFlags, FileType, fstat, major, minor, statat};
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

/// The major number of slaves, and the device numbers of `/dev/tty` and `/dev/ptmx`.
pub(super) const SLAVES: u32 = 136;
const CONTROLLING: (u32, u32) = (5, 0);
const MASTERS: (u32, u32) = (5, 2);

/// One end of a pseudo-terminal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct End {
    /// The name of the slave.
    pub number: u32,
    /// Whether it is the master.
    pub is_master: bool,
}

impl End {
    /// `None` for a device that is no terminal of the devpts below `root`, or has hung up.
    pub fn of(device: BorrowedFd<'_>, root: BorrowedFd<'_>) -> Option<End> {
        let stat = fstat(device).ok()?;
        let kind = kind_of(stat.st_rdev);
        let is_of_nest = || statat(root, "dev/pts", AtFlags::empty()).is_ok_and(|it| it.st_dev == stat.st_dev);
        (kind == CONTROLLING || (kind == MASTERS || kind.0 == SLAVES) && is_of_nest()).then_some(())?;
        let number = number_of(tty::ask(device, Query::Device).ok()?.into())?;
        Some(End {
            number,
            is_master: kind == MASTERS,
        })
    }

    /// The ends that a process has open, each with a descriptor of our own. It is halted before the first one.
    pub fn all<'a>(host: i32, root: BorrowedFd<'a>, halts: &'a Halts) -> impl Iterator<Item = (End, OwnedFd)> + 'a {
        terminals_of(host).filter_map(move |terminal| {
            halts.add(host).ok()?;
            let fd = take_descriptor(host, terminal.number).ok()?;
            Some((End::of(fd.as_fd(), root)?, fd))
        })
    }

    /// The ends as /proc shows them, which takes no copy. `/dev/tty` counts as the present controlling terminal, and an end that has
    /// hung up counts too.
    pub fn shown(host: i32, root: BorrowedFd<'_>) -> impl Iterator<Item = End> {
        let dir = ProcDir::process(host);
        terminals_of(host).filter_map(move |terminal| {
            let is_of_nest =
                || statat(root, "dev/pts", AtFlags::empty()).is_ok_and(|top| top.st_dev == terminal.file.0);
            let kind = kind_of(terminal.device);
            let number = match kind {
                CONTROLLING => number_of(dir.stat().ok()?.terminal())?,
                _ if !is_of_nest() => return None,
                MASTERS => {
                    let info = dir.text(&format!("fdinfo/{}", terminal.number)).ok()?;
                    special::value(&info, "tty-index:")?.parse().ok()?
                }
                _ => number_of(terminal.device)?,
            };
            Some(End {
                number,
                is_master: kind == MASTERS,
            })
        })
    }
}

fn kind_of(device: u64) -> (u32, u32) {
    (major(device), minor(device))
}

/// The descriptors of a process that may be ends of pseudo-terminals.
fn terminals_of(host: i32) -> impl Iterator<Item = Descriptor> {
    holders::descriptors(host).filter(|descriptor| {
        let kind = kind_of(descriptor.device);
        descriptor.kind == FileType::CharacterDevice && ([CONTROLLING, MASTERS].contains(&kind) || kind.0 == SLAVES)
    })
}

/// The name of the slave with this device number.
pub fn number_of(device: u64) -> Option<u32> {
    (major(device) == SLAVES).then(|| minor(device))
}

/// Makes the terminal with this number for a process, and returns its master. The kernel gives out the lowest free number.
pub fn open_numbered(root: BorrowedFd<'_>, number: u32, pid: Pid) -> Result<OwnedFd, Box<Obstacle>> {
    let open = || {
        let mut lower = Vec::new();
        loop {
            let master = open_master(root)?;
            match End::of(master.as_fd(), root).map(|end| end.number) {
                Some(got) if got == number => return Ok(master),
                Some(got) if got < number => lower.push(master),
                _ => return Err(io::Error::other("another terminal has that name there")),
            }
        }
    };
    open().map_err(|error| {
        let (name, why) = (
            format!("/dev/pts/{number}"),
            format!("the destination cannot make it: {error}"),
        );
        Box::new(passing(obstacle(
            pid,
            "terminal",
            name,
            why,
            "choose another node, or close that terminal",
        )))
    })
}
