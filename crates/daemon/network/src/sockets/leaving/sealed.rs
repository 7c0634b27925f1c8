//! Compares the options of connections before the freeze. The freeze repeats that only where the program has set an option since.
//!
//! The order matters. First each connection gets a [seal](dunlin_sys::socket::seals). Then the calls of setsockopt(2) that began
//! before must end. Then the options are compared. If any step fails, the freeze compares everything.

use dunlin_process::descriptors::internet::{has_options, is_tcp};
use dunlin_process::descriptors::socket::Socket;
use dunlin_process::halts::Halts;
use dunlin_process::tracee::pause::Pause;
use dunlin_proto::ids::Pid;
use dunlin_sys::foothold::take_descriptor;
use dunlin_sys::nr;
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::socket::seals::{NarrowCalls, Seals};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::path::Path;

/// Fewer connections than this are not worth a BPF program.
const FEW: usize = 32;

/// The connections that had their planned options after they were sealed.
#[derive(Default)]
pub struct Sealed {
    seals: Option<Seals>,
    narrow_calls: Option<NarrowCalls>,
    keys: BTreeSet<u64>,
}

impl Sealed {
    /// Seals the planned connections of running processes in a control group. `is_unshared` tells that no other process
    /// than `hosts` can have them.
    pub fn new(
        cgroup: &Path,
        planned: &[(u64, Pid, i32, i32, Socket)],
        hosts: BTreeSet<i32>,
        is_unshared: impl Fn() -> bool,
    ) -> Sealed {
        let connections = planned
            .iter()
            .filter(|(.., socket)| is_tcp(socket) && socket.remote.is_some());
        let mut connections: BTreeMap<_, _> = connections
            .map(|(key, _, host, number, socket)| (*key, (*host, *number, socket)))
            .collect();
        if connections.len() < FEW {
            return Sealed::default();
        }
        let mut seal = || -> io::Result<(Seals, NarrowCalls)> {
            // A socket belongs to the group of its maker. That is this daemon for one that came by a move.
            let own = dunlin_sys::cgroup::own().ok_or(io::ErrorKind::NotFound)?;
            let (seals, narrow_calls) = (Seals::new(&[cgroup, &own])?, NarrowCalls::watch()?);
            retain(&mut connections, |fd, key, _| seals.seal(fd, key).unwrap_or(false));
            if !is_unshared() {
                return Err(io::Error::other("a child that stays may have them"));
            }
            hosts.iter().copied().try_for_each(await_calls)?;
            retain(&mut connections, |fd, key, socket| {
                seals.is_intact(fd, key) && has_options(fd, socket)
            });
            Ok((seals, narrow_calls))
        };
        let seals =
            seal().inspect_err(|error| tracing::info!(%error, "the freeze compares the options of all connections"));
        let (seals, narrow_calls) = seals.ok().unzip();
        Sealed {
            seals,
            narrow_calls,
            keys: connections.into_keys().collect(),
        }
    }

    /// The processes have stopped. A 32-bit call names no socket to the daemon, so it breaks all seals.
    pub fn close(mut self) -> Sealed {
        if let Some(narrow_calls) = self.narrow_calls.take() {
            if narrow_calls.has_seen_one() {
                self.keys.clear();
            }
            // Detaching it rewrites the kernel's code, which the freeze need not wait for.
            let _ = dunlin_sys::threads::spawn("seals", move || drop(narrow_calls));
        }
        self
    }

    /// Whether this is the planned connection with this key, and no option was set since the comparison.
    pub(super) fn is_intact(&self, key: u64, socket: BorrowedFd<'_>) -> bool {
        self.keys.contains(&key) && self.seals.as_ref().is_some_and(|seals| seals.is_intact(socket, key))
    }
}

/// Keeps the connections of running processes that pass a test. Each comes by its key, with the PID on the machine and the
/// number of a descriptor.
fn retain(connections: &mut BTreeMap<u64, (i32, i32, &Socket)>, test: impl Fn(BorrowedFd<'_>, u64, &Socket) -> bool) {
    let halts = Halts::of_running();
    connections.retain(|key, (host, number, socket)| {
        halts.give_turn();
        let copy = halts.add(*host).and_then(|()| take_descriptor(*host, *number));
        copy.is_ok_and(|copy| test(copy.as_fd(), *key, socket))
    });
}

/// Waits until the threads of a process have ended the calls of setsockopt(2) that they may be in. A thread that runs is
/// stopped for a moment, because it can only stop between two calls.
fn await_calls(host: i32) -> io::Result<()> {
    for tid in ProcDir::process(host).threads()? {
        if ProcDir::thread(host, tid)
            .call()
            .is_none_or(|(call, _)| call == nr::SETSOCKOPT || NarrowCalls::NUMBERS.map(i64::from).contains(&call))
        {
            Pause::begin(tid)
                .map_err(io::Error::other)?
                .end()
                .map_err(io::Error::other)?;
        }
    }
    Ok(())
}
