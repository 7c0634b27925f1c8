//! The thread of init, or of a witness, that holds and gives leases (`dunlin_cluster::lease`), and that closes the fence.
//!
//! Init does this, and not the daemon: a daemon may die and be replaced, and only a dead machine is a dead node. The socket
//! was made outside the nest. Each datagram carries a keyed hash, so only members are heard.

use super::complain;
use crate::cgroup::{ENTANGLED, LIMITED};
use crate::wire::Event;
use dunlin_cluster::lease::{Beat, Leases, Now, Silence};
use dunlin_proto::form;
use dunlin_proto::ids::Slot;
use dunlin_proto::members::Secret;
use dunlin_sys::inspect;
use dunlin_sys::mutex::lock;
use rustix::event::{PollFd, PollFlags, Timespec};
use rustix::fs::{Dir, Mode, OFlags, openat};
use rustix::io::Errno;
use rustix::mm::MlockAllFlags;
use rustix::time::{ClockId, clock_gettime};
use std::fs::File;
use std::io;
use std::net::UdpSocket;
use std::os::fd::OwnedFd;
use std::os::unix::fs::FileExt;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Mutex};

/// The longest datagram: a plan with 1,000 nodes fits.
const MAX_BYTES: usize = 16 << 10;
/// How many datagrams are read before the node looks at its clock again. Without a limit, strangers could keep it from closing the
/// fence.
const MAX_READ: usize = 256;
/// The length of the keyed hash before each message.
const HASH_BYTES: usize = 32;
/// How long the fence stays closed at least when the leases run out. In this time, the daemon lets the calls go on that
/// the freezer has ended.
const CLOSED_AT_LEAST: Now = Now::from_millis(500);
/// SCHED_RR with the lowest real-time priority, see sched(7).
const ROUND_ROBIN: [i64; 4] = [2, 0, 0, 1];

/// What the thread needs from outside the nest.
#[derive(Debug)]
pub struct Outside {
    /// The socket for beats.
    pub socket: UdpSocket,
    /// `cgroup.freeze` of the group with the processes that other nodes know of, see cgroups(7). A witness has `/dev/null`.
    pub fence: File,
    /// The directory of the nest's group, where each run with limits has a further fence. A witness has none.
    pub groups: Option<OwnedFd>,
    /// What members sign with.
    pub secret: Secret,
}

impl Outside {
    /// The daemon relies on the nest's own fence being the first.
    fn set_fences(&self, close: bool) -> io::Result<()> {
        let value = if close { b"1" } else { b"0" };
        self.fence.write_all_at(value, 0)?;
        let Some(groups) = &self.groups else { return Ok(()) };
        for entry in Dir::read_from(groups)? {
            let path = format!("{}/{ENTANGLED}/cgroup.freeze", entry?.file_name().to_string_lossy());
            if !path.starts_with(LIMITED) {
                continue;
            }
            let fence = openat(groups, path, OFlags::WRONLY | OFlags::CLOEXEC, Mode::empty());
            match fence.and_then(|fence| rustix::io::write(fence, value)) {
                // A group that is being made or removed is empty.
                Ok(_) | Err(Errno::NOENT | Errno::NODEV) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }
}

/// The leases, shared with the main thread.
#[derive(Debug)]
pub struct Beats {
    leases: Arc<Mutex<Option<Leases>>>,
    outside: Sender<Outside>,
}

impl Beats {
    /// Prepares the thread. The caller starts it, with the second value. It calls `report` when leases are lost or held again.
    pub fn new(report: impl Fn(Event) + Send + 'static) -> (Beats, impl FnOnce() + Send + 'static) {
        let (outside, given) = channel();
        let leases = Arc::<Mutex<Option<Leases>>>::default();
        let shared = leases.clone();
        (Beats { leases, outside }, move || run(&shared, &given, report))
    }

    /// Begins to send beats, or goes on with another socket.
    pub fn begin(&self, here: Slot, outside: Outside) {
        // Without random numbers, the voters would take the beats of a rebooted node for old ones.
        let nest = super::random().unwrap_or(now().as_nanos() as u64);
        lock(&self.leases).get_or_insert_with(|| Leases::new(here, nest));
        // The thread never ends before init does.
        let _ = self.outside.send(outside);
    }

    /// Calls `change` with the leases and the time. `None` if no daemon has begun the beats.
    pub fn with<T>(&self, change: impl FnOnce(&mut Leases, Now) -> T) -> Option<T> {
        lock(&self.leases).as_mut().map(|leases| change(leases, now()))
    }

    /// Refuses leases to nodes until the next view. Returns those that are refused: this node has not answered them of late,
    /// or `is_known`, because they were refused before a restart.
    pub fn refuse(&self, view: u64, nodes: Vec<Slot>, is_known: bool) -> Vec<Slot> {
        let refused = self.with(|leases, now| match is_known {
            true => {
                leases.go_on_refusing(view, &nodes);
                nodes
            }
            false => nodes
                .into_iter()
                .filter(|node| leases.refuse(now, view, *node))
                .collect(),
        });
        refused.unwrap_or_default()
    }

    /// What this node as a voter can say about these nodes, in this order.
    pub fn silence(&self, nodes: &[Slot]) -> Vec<Silence> {
        let ask = |leases: &mut Leases, now| nodes.iter().map(|node| leases.silence(now, *node)).collect();
        self.with(ask).unwrap_or_default()
    }
}

/// The time that goes on while the machine is suspended.
fn now() -> Now {
    let time = clock_gettime(ClockId::Boottime);
    Now::new(time.tv_sec as u64, time.tv_nsec as u32)
}

fn run(leases: &Mutex<Option<Leases>>, given: &Receiver<Outside>, report: impl Fn(Event)) {
    let Ok(mut outside) = given.recv() else { return };
    // Under load or without memory, beats come late, and the node would be stopped. Both calls may be refused.
    let _ = inspect::set_schedule(0, ROUND_ROBIN);
    let _ = rustix::mm::mlockall(MlockAllFlags::CURRENT | MlockAllFlags::FUTURE | MlockAllFlags::ONFAULT);
    let mut is_closed = None;
    let (mut had_lease, mut is_cut_off) = (false, false);
    let mut closed_until = Now::ZERO;
    let mut buffer = vec![0; MAX_BYTES];
    loop {
        if let Some(newer) = given.try_iter().last() {
            outside = newer;
            is_closed = None;
        }
        let key = blake3::derive_key("dunlin beats", &outside.secret.0);
        // A lost beat is followed by the next.
        let send = |beat: &Beat, to| sign(&key, beat).map(|signed| outside.socket.send_to(&signed, to));
        let mut wait = Now::ZERO;
        {
            let mut leases = lock(leases);
            let Some(leases) = leases.as_mut() else { continue };
            for _ in 0..MAX_READ {
                let Ok((length, from)) = outside.socket.recv_from(&mut buffer) else {
                    break;
                };
                if let Some(beat) = read(&key, &buffer[..length])
                    && let Some(answer) = leases.receive(now(), beat)
                {
                    let _ = send(&answer, from);
                }
            }
            for (to, beat) in leases.tick(now()) {
                let _ = send(&beat, to);
            }
            let close = !leases.is_held(now()) || now() < closed_until;
            if is_closed != Some(close) {
                is_closed = None;
                match outside.set_fences(close) {
                    Ok(()) => is_closed = Some(close),
                    Err(error) => complain(format_args!("the fence: {error}")),
                }
            }
            // A node that the others do not count on yet has no lease to lose.
            had_lease = leases.is_living() && (had_lease || !close);
            if is_cut_off != (close && (is_cut_off || had_lease)) {
                is_cut_off = close;
                if is_cut_off {
                    closed_until = now() + CLOSED_AT_LEAST;
                }
                let at = clock_gettime(ClockId::Realtime);
                report(Event::Lease {
                    is_held: !is_cut_off,
                    at_ms: at.tv_sec as u64 * 1000 + at.tv_nsec as u64 / 1_000_000,
                });
            }
            wait += leases.next_beat().saturating_sub(now());
        }
        let timeout = Timespec {
            tv_sec: wait.as_secs() as i64,
            tv_nsec: i64::from(wait.subsec_nanos()),
        };
        let _ = rustix::event::poll(&mut [PollFd::new(&outside.socket, PollFlags::IN)], Some(&timeout));
    }
}

/// Makes the datagram of a beat.
pub fn sign(key: &[u8; 32], beat: &Beat) -> io::Result<Vec<u8>> {
    let bytes = form::encode(beat)?;
    let mut signed = blake3::keyed_hash(key, &bytes).as_bytes().to_vec();
    signed.extend(bytes);
    Ok(signed)
}

/// Reads a datagram, if a member has signed it.
pub fn read(key: &[u8; 32], datagram: &[u8]) -> Option<Beat> {
    let (hash, bytes) = datagram.split_at_checked(HASH_BYTES)?;
    let hash = blake3::Hash::from_slice(hash).ok()?;
    // The comparison takes the same time for all hashes.
    (blake3::keyed_hash(key, bytes) == hash).then(|| form::decode(bytes).ok())?
}

/// Makes what has arrived with a request into what the thread needs.
pub fn outside(fds: Vec<OwnedFd>, secret: Secret) -> io::Result<Outside> {
    let [socket, fence, groups] = <[OwnedFd; 3]>::try_from(fds).map_err(|_| io::ErrorKind::InvalidInput)?;
    let socket = UdpSocket::from(socket);
    socket.set_nonblocking(true)?;
    Ok(Outside {
        socket,
        fence: fence.into(),
        groups: Some(groups),
        secret,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_datagram_that_no_member_has_signed_is_ignored() {
        let beat = Beat::Answer {
            from: Slot(1),
            number: 7,
            plan: None,
        };
        let signed = sign(&[1; 32], &beat).unwrap();
        assert_eq!(read(&[1; 32], &signed), Some(beat));
        assert_eq!(read(&[2; 32], &signed), None);
        let mut changed = signed.clone();
        *changed.last_mut().unwrap() ^= 1;
        assert_eq!(read(&[1; 32], &changed), None);
        for length in 0..signed.len() {
            assert_eq!(read(&[1; 32], &signed[..length]), None);
        }
    }
}
