//! Takes the programs of this node from the view of a volume to its plain directory. See docs/design/volumes.md.

use super::Volumes;
use super::plain_seats::Reopener;
use super::renewals::Renewals;
use super::switch::{Refusal, Switch};
use dunlin_checkpoint::reseat::{Halted, Numbering, Return};
use dunlin_files::control::{Order, VolumeOrder};
use dunlin_files::link::Link;
use dunlin_process::error::CaptureError;
use dunlin_proto::volumes::VolumeId;
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::stat_shim::renumbering::Renumbering;
use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::FileExt;
use std::time::Instant;

/// How much memory the renumberings of all users may take.
const MOST_BYTES: u64 = 256 << 20;

/// How far an attempt has come.
#[derive(PartialEq)]
pub(super) enum Stage {
    Looking,
    Stopping,
    /// After an error, the volume must go back to the view.
    Changing,
}

impl Switch<'_> {
    /// Looks for obstacles while the programs run.
    fn check_return(&self) -> Result<(), Refusal> {
        let (Volumes { tasks, .. }, bytes) = (self.of, self.of.check_bypass(self.id)?);
        let users = self.users(&mut self.search()?, self.of.programs())?;
        if bytes * users.len() as u64 > MOST_BYTES {
            return Err(Refusal::Lasting("it has too many files for so many processes".into()));
        }
        if self.of.has_hidden_watch(self.volume) {
            return Err(Refusal::Lasting(
                "a relayed inotify instance watches one of its files".into(),
            ));
        }
        if let Some(node) = self.of.other_user(self.id) {
            return Err(Refusal::Passing(format!(
                "{} uses it, or does not tell",
                tasks.peers.name(node)
            )));
        }
        match tasks.hidden.arriving().first() {
            Some(pid) => Err(Refusal::Passing(format!("process {pid} is arriving"))),
            None => Ok(()),
        }
    }

    fn replace_executable(&self, halted: &mut Halted, file: OwnedFd) -> Result<(), CaptureError> {
        let _steered = self.of.tasks.nest.steer_own()?;
        halted.replace_executable(file, &self.of.tasks.installer)
    }

    pub(super) fn go_to_plain(&mut self, stage: &mut Stage) -> Result<(), Refusal> {
        self.check_return()?;
        *stage = Stage::Stopping;
        let _callers = self.volume.listeners.hold_callers();
        let mut all = self.halt()?;
        let (halted_at, mut search) = (Instant::now(), self.search()?);
        let mut reopener = Reopener::new(self.id, self.volume, &self.top, self.of.roots.link()?);
        for (halted, user) in &all {
            if halted.is_listing() {
                return Err(self.unfit(user.pid, "is listing a directory"));
            } else if !halted.may_renumber() {
                return Err(self.unfit(user.pid, "its seccomp filter forbids statx(2) or a move"));
            }
            search.meet(user.host)?;
            reopener
                .examine(user, &search)
                .map_err(|why| self.unfit(user.pid, why))?;
        }
        let mapped = self.mapped_descriptions(&all)?;
        let mut renewals = Renewals::examine(self, &all, &reopener)?;
        let bypass = self.of.announce_bypass(self.id, VolumeOrder::Bypass)?;
        let mut seats = match self.volume.is_layer {
            true => self.enter_layer((&all, &search), &mut reopener, &mut renewals)?,
            false => {
                *stage = Stage::Changing;
                self.uncover((&all, &mut search), &mut reopener, &mut renewals)?
            }
        };
        mapped.rejoin(seats.iter_mut().map(|it| Some(&mut it.0)).collect())?;
        let renumbering = renumber(self.id, &bypass)?.with_copies(reopener.deleted.inodes());
        let mut numbers = Return::new(self.ways()?, renumbering);
        renewals.commit(self.volume);
        reopener.pass_locks();
        let (processes, mut failure) = (all.len(), Ok(()));
        // None runs before all have their locks again.
        for ((halted, user), (mut seats, places)) in all.iter_mut().zip(seats) {
            if numbers.keeps_numbers()
                && user.files().next().is_none()
                && seats.descriptors.is_empty()
                && !self.volume.is_layer
            {
                continue;
            }
            let executable = seats.executable.take();
            let done = halted.reseat(seats, Numbering::Plain(&mut numbers, places), &self.of.tasks.installer);
            if let Some(Err(why)) = executable
                .filter(|_| done.is_ok())
                .map(|it| self.replace_executable(halted, it))
            {
                tracing::warn!(pid = %user.pid, %why, "the executable of a process is not protected from writers");
            }
            if let Some(why) = done.err().filter(|_| !ProcDir::process(user.host).is_ending()) {
                failure = Err(self.unfit(user.pid, format!("cannot change: {why}")));
            }
        }
        if failure.is_err() {
            reopener.return_unused_locks();
        }
        drop((all, reopener));
        if processes > 0 {
            tracing::info!(processes, took = ?halted_at.elapsed(), "programs have changed to the plain directory of a volume");
        }
        failure
    }
}

fn renumber(id: VolumeId, link: &Link) -> io::Result<Renumbering> {
    let file = File::from(link.reclaim(&Order::Volume(id, VolumeOrder::Renumber))?);
    let fetch = |length| {
        let mut bytes = vec![0; length];
        file.read_exact_at(&mut bytes, 0).ok().map(|()| bytes)
    };
    Renumbering::read(fetch).ok_or(io::ErrorKind::InvalidData.into())
}
