//! Pseudo-terminals that programs have made, as tmux and sshd do. A master moves with all processes that use its slave.
//! A slave that leaves alone is [relayed](super::relayed).
//!
//! It keeps its number, because programs remember its name. The master's description has the state of both ends.

use crate::descriptors::file::FileType;
use crate::descriptors::kind::{Captured, Found, Frozen, Kind, Making};
use crate::descriptors::{Look, Refusal};
use crate::error::RestoreError;
use crate::hint::Hint;
use crate::relaying::Inode;
use crate::surroundings::nest_pid;
use crate::terminal::numbers::{End, open_numbered};
use crate::terminal::queues::{BUFFER_BYTES, Ends, TerminalQueues};
use crate::terminal::{self, PixelSize};
use dunlin_proto::stream::TtyState;
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::tty::{self, Query};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::{AtFlags, Gid, Mode, OFlags, Uid, fchmod, fchown, fcntl_setfl, fstat, statat};
use rustix::io::ioctl_fionread;
use rustix::termios::{QueueSelector, ioctl_tiocexcl, ioctl_tiocnxcl, tcflush};
use serde::{Deserialize, Serialize};
use std::collections::btree_map::Entry;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

const HINT: Hint = Hint::Tree("move the program that has made the terminal, with all that runs in it (--tree)");

/// An end of a pseudo-terminal.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PtyEnd {
    /// Its name in /dev/pts.
    pub number: u32,
    /// Whether it is the master.
    pub is_master: bool,
    /// Only a master has it, and only in the freeze.
    pub state: Option<Box<PtyState>>,
}

/// The state of a pseudo-terminal.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PtyState {
    settings: TtyState,
    size: PixelSize,
    /// The user, the group and the permissions of the slave.
    owner: (u32, u32, u32),
    has_packets: bool,
    is_exclusive: bool,
    queues: TerminalQueues,
}

impl Kind for PtyEnd {
    const CHANGES_UNSEEN: bool = true;

    fn recognizes(look: &Look<'_>) -> io::Result<bool> {
        let is_device = !look.is_path() && look.file_type()? == Some(FileType::CharacterDevice);
        Ok(is_device && End::of(look.handle()?, look.around.files.nests_root()).is_some())
    }

    fn capture(look: &Look<'_>) -> Found<Captured<Self>> {
        let is_slave = End::of(look.handle()?, look.around.files.nests_root()).is_some_and(|end| !end.is_master);
        Ok(match examine(look)? {
            Err(refusal) if is_slave => Ok(Captured::Shared(refusal)),
            examined => examined.map(Captured::State),
        })
    }

    fn recapture(&self, look: &Look<'_>, _: &mut dyn Frozen) -> Found<Captured<Self>> {
        match examine(look)? {
            Ok(end) if end.is_master => Ok(PtyState::of(look)?.map(|state| {
                Captured::State(PtyEnd {
                    state: Some(state),
                    ..end
                })
            })),
            other => Ok(other.map(Captured::State)),
        }
    }

    fn make(&self, making: &mut Making<'_, '_>) -> Result<Result<OwnedFd, Refusal>, RestoreError> {
        if let Entry::Vacant(place) = making.kit.common.terminals.entry(self.number) {
            match open_numbered(making.kit.files.nests_root(), self.number, making.tracee.pid) {
                Ok(master) => place.insert(master),
                Err(refusal) => return Ok(Err(refusal)),
            };
        }
        let made = self.open(making.kit.common.terminals[&self.number].as_fd(), making.flags);
        making.during("making a terminal", made).map(Ok)
    }

    fn change(&self, before: &PtyEnd, making: &mut Making<'_, '_>) -> Result<bool, RestoreError> {
        if (self.number, self.is_master) != (before.number, before.is_master) {
            return Ok(false);
        }
        let set = self
            .state
            .iter()
            .try_for_each(|state| state.set(making.made()?.as_fd()));
        making.during("setting a terminal", set).map(|()| true)
    }
}

impl PtyEnd {
    fn open(&self, master: BorrowedFd<'_>, flags: OFlags) -> io::Result<OwnedFd> {
        self.state.iter().try_for_each(|state| state.set(master))?;
        let end = match self.is_master {
            true => master.try_clone_to_owned()?,
            false => terminal::slave_for(master, flags & OFlags::ACCMODE)?,
        };
        fcntl_setfl(&end, flags & (OFlags::NONBLOCK | OFlags::APPEND))?;
        Ok(end)
    }
}

/// Checks that both ends move, and that nobody who stays has one.
fn examine(look: &Look<'_>) -> Found<PtyEnd> {
    let (fd, around) = (look.handle()?, look.around);
    let Some(end @ End { number, is_master }) = End::of(fd, around.files.nests_root()) else {
        return look.not_now("its terminal has just hung up");
    };
    let has_other_end = around
        .terminal_size(End {
            is_master: !is_master,
            ..end
        })
        .is_some();
    if !is_master && !has_other_end {
        return look.refuse("the master of this terminal stays here", HINT);
    }
    if is_master {
        if let Some(refusal) = look.refuse_sharers()? {
            return Ok(Err(refusal));
        }
        let slave = statat(around.files.nests_root(), format!("dev/pts/{number}"), AtFlags::empty())?;
        let is_in_it = |host: &i32| {
            ProcDir::process(*host)
                .stat()
                .is_ok_and(|it| it.state != 'Z' && it.terminal() == slave.st_rdev)
        };
        let member = || {
            around
                .staying
                .iter()
                .map(|(host, _)| *host)
                .find(is_in_it)
                .map(nest_pid)
        };
        if let Some(other) = around.opener((slave.st_dev, slave.st_ino), false).or_else(member) {
            return look.refuse_shared(&format!("process {other}, which stays here, uses its terminal"), HINT);
        }
        if around
            .relays()
            .is_exported(Inode::number_of_terminal((slave.st_dev, slave.st_ino)))
        {
            return look.refuse(
                "a process on another node uses its terminal",
                "move that process back first",
            );
        }
        // A look at a slave that was never opened would leave the master hung up.
        if !has_other_end && !is_ready(fd, PollFlags::HUP)? {
            return look.not_now("no process that moves has its terminal open");
        }
        if terminal::state(fd)?.discipline != 0 {
            return look.refuse(
                "its terminal has a line discipline of its own (TIOCSETD)",
                "keep the process on this node",
            );
        }
    }
    Ok(Ok(PtyEnd {
        number,
        is_master,
        state: None,
    }))
}

fn is_ready(end: BorrowedFd<'_>, event: PollFlags) -> io::Result<bool> {
    let mut polled = [PollFd::new(&end, event)];
    poll(&mut polled, Some(&Timespec::default()))?;
    Ok(polled[0].revents().contains(event))
}

impl PtyState {
    fn of(look: &Look<'_>) -> Found<Box<PtyState>> {
        let master = look.handle()?;
        let opened = terminal::slave(master)?;
        let (slave, stat) = (opened.as_fd(), fstat(&opened)?);
        // Such queues could not be put back as they are.
        if !is_ready(slave, PollFlags::OUT)? {
            return look.not_now("the output of its terminal is full, or is stopped (Ctrl-S)");
        }
        if ioctl_fionread(slave)? as usize > BUFFER_BYTES / 2 || is_ready(master, PollFlags::PRI)? {
            return look.not_now("its terminal has much unread input, or an unread status (TIOCPKT)");
        }
        Ok(Ok(Box::new(PtyState {
            settings: terminal::state(master)?,
            size: PixelSize::of(master)?,
            owner: (stat.st_uid, stat.st_gid, stat.st_mode & 0o7777),
            has_packets: tty::ask(master, Query::Packets)? != 0,
            is_exclusive: tty::ask(slave, Query::Exclusive)? != 0,
            queues: Ends { master, slave }.peek()?,
        })))
    }

    /// The terminal may have the state of an earlier visit.
    fn set(&self, master: BorrowedFd<'_>) -> io::Result<()> {
        let opened = terminal::slave(master)?;
        let (slave, (user, group, mode)) = (opened.as_fd(), self.owner);
        fchown(slave, Some(Uid::from_raw(user)), Some(Gid::from_raw(group)))?;
        fchmod(slave, Mode::from_raw_mode(mode))?;
        tty::set_packets(master, false)?;
        for end in [master, slave] {
            tcflush(end, QueueSelector::IOFlush)?;
        }
        terminal::set_settings(master, &self.settings)?;
        self.size.set(master)?;
        Ends { master, slave }.fill(&self.queues)?;
        match self.is_exclusive {
            true => ioctl_tiocexcl(slave)?,
            false => ioctl_tiocnxcl(slave)?,
        }
        Ok(tty::set_packets(master, self.has_packets)?)
    }
}
