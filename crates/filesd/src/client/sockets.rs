//! The socket files of a file root. See docs/design/unix-names.md.
//!
//! The kernel asks for the attributes of such a file in each connect(2), and for a new one in each bind(2). The daemon
//! hears of both calls while their threads wait, and likewise of the open(2) of a named pipe.
//!
//! bind(2) wants to make its file. So the daemon binds a socket to a file that exists in a *scaffold*: directories that
//! only this view has, in which a new socket file turns out to be that one.

use super::callers::Caller;
use super::limits::{AfarLimit, OPENS};
use super::{View, replies};
use dunlin_files::control::{self, FileSet, SocketAct, SocketCall, SocketVerdict};
use dunlin_files::local::awaited_call;
use dunlin_files::wire::{EntryName, FIRST_SCAFFOLD, NodeAttributes};
use dunlin_sys::nr::{self, open_flags};
use dunlin_sys::stall::unless_stalled;
use dunlin_sys::vmcopy::{self, Span};
use fuser::{FileAttr, Generation, ReplyEntry};
use rustix::event::PollFlags;
use rustix::fs::FileType;
use rustix::io::{Errno, Result};
use std::io;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

/// The pause before the daemon is asked again, and between looks whether the caller is being killed.
const PAUSE: Duration = Duration::from_millis(20);
/// The place and the size of `sun_path`.
const PATH_AT: u64 = 2;
const PATH_BYTES: usize = 108;

pub(super) fn scaffold(node: u64) -> FileAttr {
    let mode = FileType::Directory.as_raw_mode() | 0o700;
    replies::attr(&NodeAttributes {
        node,
        mode,
        links: 1,
        ..NodeAttributes::default()
    })
}

/// Answers with a new directory of a scaffold, whose name `lasts` so long.
pub(super) fn new_scaffold(lasts: Duration, reply: ReplyEntry) {
    static MADE: AtomicU32 = AtomicU32::new(0);
    let node = FIRST_SCAFFOLD + u64::from(MADE.fetch_add(1, Ordering::Relaxed));
    reply.entry_with_ttls(&replies::FOR_EVER, &lasts, &scaffold(node), Generation(0));
}

impl View {
    /// If the caller connects or sends to this file or opens it as a pipe, returns when the daemon has prepared that. An error is that of
    /// the call.
    pub(super) fn before_use(&self, caller: Caller, node: u64, found: &NodeAttributes) -> Result<()> {
        let is_volume = matches!(self.set, FileSet::Volume(_));
        let call = match FileType::from_raw_mode(found.mode) {
            // The pipe of this kernel would have no partner on the owner.
            FileType::Fifo if is_volume => return self.refuse_calls(caller, &OPENS, AfarLimit::NamedPipe),
            FileType::Socket => self.socket_call(caller, |number, arguments| match (number, arguments) {
                (nr::CONNECT, _) => Some(SocketAct::Connect(node)),
                _ if is_volume => None,
                (nr::SENDMSG, [_, _, flags, ..]) | (nr::SENDTO | nr::SENDMMSG, [_, _, _, flags, ..]) => {
                    Some(SocketAct::Send(node, number, flags as u32))
                }
                _ => None,
            }),
            FileType::Fifo => self.socket_call(caller, |number, arguments| {
                let thread = caller.thread as i32;
                let flags = match number {
                    nr::OPENAT2 => unless_stalled(thread, move || flags_at(thread, arguments[2]))?,
                    _ => open_flags(number, arguments),
                };
                Some(SocketAct::Open(node, flags?))
            }),
            _ => None,
        };
        let Some(call) = call else { return Ok(()) };
        while !caller.cannot_wait(Instant::now(), &self.daemon) {
            match self.consult(caller, &call) {
                Ok(SocketVerdict::Local | SocketVerdict::Relayed) => return Ok(()),
                Ok(SocketVerdict::Failed(number)) => return Err(Errno::from_raw_os_error(number)),
                // Within one node, a socket in a volume needs no daemon.
                Err(_) if is_volume => return Ok(()),
                Ok(SocketVerdict::Again) | Err(_) => std::thread::sleep(PAUSE),
            }
        }
        Err(Errno::INTR)
    }

    /// Whether the caller is in bind(2), and the file root's node has made the file with a socket of its own. This does not
    /// wait for a daemon that is away, because the directory is locked.
    pub(super) fn binds_at_root(&self, caller: Caller, at: &EntryName, mode: u32) -> bool {
        let FileSet::Root(_) = self.set else { return false };
        let thread = caller.thread as i32;
        let call = self.socket_call(caller, |number, [_, address, length, ..]| {
            (number == nr::BIND).then_some(())?;
            let address = unless_stalled(thread, move || path_at(thread, address, length as u32))??;
            Some(SocketAct::Bind {
                at: at.clone(),
                mode,
                address,
            })
        });
        call.is_some_and(|call| matches!(self.consult(caller, &call), Ok(SocketVerdict::Relayed)))
    }

    fn socket_call(&self, caller: Caller, act: impl FnOnce(i64, [u64; 6]) -> Option<SocketAct>) -> Option<SocketCall> {
        let (root, volume) = match self.set {
            FileSet::Root(root) => (root, None),
            FileSet::Volume(volume) => (SocketCall::OF_VOLUME, Some(volume)),
        };
        let thread = caller.thread as i32;
        let (number, arguments) = awaited_call(thread)?;
        let process = Some(caller.process()).filter(|process| *process != self.daemon.pid())?;
        let act = act(number, arguments)?;
        Some(SocketCall {
            root,
            volume,
            process,
            thread,
            descriptor: arguments[0] as i32,
            rights: caller.rights(),
            act,
        })
    }

    fn consult(&self, caller: Caller, call: &SocketCall) -> io::Result<SocketVerdict> {
        let line = self.daemon.report(call)?;
        while !dunlin_sys::poll::until(&line, PollFlags::IN, Instant::now() + PAUSE)? {
            if caller.cannot_wait(Instant::now(), &self.daemon) {
                return Err(io::ErrorKind::Interrupted.into());
            }
        }
        Ok(control::receive(&line)?.0)
    }
}

/// The flags in a thread's `open_how`.
fn flags_at(thread: i32, address: u64) -> Option<u32> {
    let mut bytes = [0; 4];
    vmcopy::gather(thread, &[Span { address, len: 4 }], &mut bytes).ok()?;
    Some(u32::from_le_bytes(bytes))
}

/// The path in a thread's `sockaddr_un`.
fn path_at(thread: i32, address: u64, length: u32) -> Option<Vec<u8>> {
    let len = PATH_BYTES.min(u64::from(length).checked_sub(PATH_AT)? as usize);
    let (mut bytes, address) = (vec![0; len], address.checked_add(PATH_AT)?);
    vmcopy::gather(thread, &[Span { address, len }], &mut bytes).ok()?;
    bytes.split(|byte| *byte == 0).next().map(<[u8]>::to_vec)
}
