//! Standard streams of runs. The other end stays at the run's origin, whichever node the process is on.

use crate::descriptors::file::FileType;
use crate::descriptors::kind::{Captured, Found, Kind, Making};
use crate::descriptors::{Look, Refusal, pipe};
use crate::error::RestoreError;
use crate::obstacle::obstacle;
use crate::terminal::numbers::End;
use dunlin_proto::ids::RunId;
use dunlin_sys::procfs::ProcDir;
use rustix::fs::{OFlags, fstat};
use serde::{Deserialize, Serialize};
use std::io;
use std::os::fd::{AsFd, OwnedFd};

const STDERR: i32 = 2;
/// What a daemon's new pipe has. It must not replace the owner at the origin.
const UNSET_OWNER: (u32, u32, u32) = (0, 0, 0o600);

/// A standard stream of a run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stream {
    /// The run that the stream belongs to.
    pub run: RunId,
    /// 0, 1, 2, or [`Stream::TERMINAL`].
    pub stream: u8,
    /// The user, the group and the permissions of its pipe. They decide who can open /dev/stdout.
    #[serde(default)]
    pub owner: Option<(u32, u32, u32)>,
}

impl Stream {
    /// Stands for the terminal of a run.
    pub const TERMINAL: u8 = 3;
}

impl Kind for Stream {
    fn recognizes(look: &Look<'_>) -> io::Result<bool> {
        let may_be = !look.is_path() && matches!(look.file_type()?, Some(FileType::CharacterDevice | FileType::Fifo));
        Ok(may_be && identify(look)?.is_some())
    }

    fn capture(look: &Look<'_>) -> Found<Captured<Self>> {
        let (run, stream) = identify(look)?.ok_or(io::ErrorKind::NotFound)?;
        if stream == Stream::TERMINAL
            && is_borrowed(look)?
            && let Err(refusal) =
                look.refuse::<()>("it is the terminal of a run that stays here", "detach that client")?
        {
            return Ok(Ok(Captured::Shared(refusal)));
        }
        let owner = pipe::owner_of(look.handle()?)?;
        let owner = (stream != Stream::TERMINAL && owner != UNSET_OWNER).then_some(owner);
        Ok(Ok(Captured::State(Stream { run, stream, owner })))
    }

    fn make(&self, making: &mut Making<'_, '_>) -> Result<Result<OwnedFd, Refusal>, RestoreError> {
        let opened = (making.kit.open_stream)(self.run, self.stream);
        if let (Ok(end), Some(owner)) = (&opened, self.owner) {
            making.during("giving a standard stream to its owner", pipe::set_owner(end, owner))?;
        }
        Ok(opened.map_err(|error| {
            Box::new(obstacle(
                making.tracee.pid,
                "descriptor",
                format_args!("standard stream {}", self.stream),
                format!("its origin cannot be reached: {error}"),
                "see `dunlin lab status` or the peers of `dunlin doctor`",
            ))
        }))
    }
}

/// Whether it is the terminal of a client that stays, as the server of tmux has it. The keys come only to the client's node.
fn is_borrowed(look: &Look<'_>) -> io::Result<bool> {
    let (around, device) = (look.around, fstat(look.handle()?)?.st_rdev);
    let is_in_it = |host: &i32| ProcDir::process(*host).stat().is_ok_and(|it| it.terminal() == device);
    Ok(look.glimpse.number > STDERR
        && OFlags::from_bits_retain(look.glimpse.info.flags).contains(OFlags::RDWR)
        && !around.moving.iter().any(is_in_it)
        && around.staying.iter().any(|(host, _)| is_in_it(host)))
}

/// `/dev/tty` shows only the number of its terminal, which another devpts can have too. So it counts only if the process has
/// the run's terminal open anyway.
fn identify(look: &Look<'_>) -> io::Result<Option<(RunId, u8)>> {
    let (fd, root, identify) = (look.handle()?, look.around.files.nests_root(), look.around.identify);
    if look.target() != b"/dev/tty" {
        return Ok(identify(fd));
    }
    let own = End::of(fd, root);
    let mut same = End::all(look.host, root, &look.around.halts).filter(|(end, _)| Some(*end) == own);
    Ok(same.find_map(|(_, other)| identify(other.as_fd())))
}
