//! Puts connections that no program has accepted yet into the queue of a listening socket.
//!
//! For this the *porter* (bpf/porter.bpf.c), a BPF program, sees the packets of a device. We deliver a segment with a
//! secret in it. The porter has the kernel take it for the last segment of a handshake, with everything that both sides
//! had agreed on. Then we deliver again what the peer had sent. Without the secret nobody can let a connection in. A
//! connection that is in the queue already is not let in twice. [`tcp::capture`] reads the connections on their old
//! node.

use super::filter::Filter;
use super::tcp::{self, Connection, State};
use super::wire::{self, Segment};
use super::{get_word, set_word};
use crate::bpf::{self, Instruction, Object, Side, object};
use crate::namespace;
use rustix::net::{self, AddressFamily, SocketFlags, SocketType};
use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};
use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::time::{Duration, Instant};

static OBJECT: Object = object!("porter");

/// The kernel function that does it, since Linux 6.9.
const ASSIGN: &str = "bpf_sk_assign_tcp_reqsk";
/// The numbers that bpf/porter.bpf.c has in place of that function's number and of the secret.
const ASSIGN_PLACE: i32 = 0x7ffe;
const SECRET_PLACE: u64 = 0x5ec2_e75e_c2e7_5ec2;
/// The kind of the TCP option that carries the secret.
const KNOCK: u8 = 253;
/// The longest data in one segment, so that the packet fits every link.
const PIECE_BYTES: usize = 1200;
/// How many bytes a new connection can always take, whatever the size of its buffers.
const SMALL_BYTES: usize = 1 << 10;
const LET_IN_TIMEOUT: Duration = Duration::from_secs(1);
const SOL: i32 = libc::SOL_SOCKET;

/// The loaded program that lets connections in.
#[derive(Debug)]
pub struct Porter {
    program: OwnedFd,
    secret: u64,
}

/// The porter at its devices. Dropping this removes it.
#[derive(Debug)]
#[must_use = "dropping it sends the porter away"]
pub struct OnDuty {
    /// The program's attachment to each device.
    _links: Vec<OwnedFd>,
}

/// A connection for the queue of a listening socket.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Caller {
    /// The peer, which has connected.
    pub from: SocketAddr,
    /// The local address that it has connected to.
    pub to: SocketAddr,
    /// The connection's state, as it was captured.
    pub connection: Connection,
    /// Whether the peer has reset the connection since.
    pub reset: bool,
    /// The position of an urgent byte among the unread ones.
    pub urgent: Option<usize>,
}

impl Porter {
    /// Loads the program. Errors: Unsupported before Linux 6.9, or if the kernel lacks its type information
    /// (CONFIG_DEBUG_INFO_BTF).
    pub fn load() -> io::Result<Porter> {
        let absent = |why: io::Error| {
            let what =
                format!("{ASSIGN} is not in this kernel (it is since Linux 6.9, with CONFIG_DEBUG_INFO_BTF): {why}");
            io::Error::new(io::ErrorKind::Unsupported, what)
        };
        let assign = bpf::fields::kernel_function(ASSIGN).map_err(absent)?;
        let mut bytes = [0; 8];
        rustix::rand::getrandom(&mut bytes, rustix::rand::GetRandomFlags::empty())?;
        let secret = u64::from_ne_bytes(bytes);
        let program = bpf::load_classifier("porter", &instructions(assign, secret))?;
        Ok(Porter { program, secret })
    }

    /// Attaches the porter to these devices of the calling thread's network namespace. It sees the packets that they
    /// receive.
    pub fn watch(&self, devices: &[u32]) -> io::Result<OnDuty> {
        let each = devices
            .iter()
            .map(|device| bpf::attach(self.program.as_fd(), *device, Side::Ingress));
        Ok(OnDuty {
            _links: each.collect::<io::Result<_>>()?,
        })
    }

    /// Puts connections into the queue of a listening socket, in this order, behind those that wait there. `deliver`
    /// must send a packet of the peer to where the porter sees it. If several sockets share the port (SO_REUSEPORT),
    /// the kernel chooses one.
    ///
    /// Errors: InvalidInput if one of them cannot be an unaccepted connection; then none was let in. After any other
    /// error some may have been let in, and the caller may try again.
    pub fn let_in(
        &self,
        listening: BorrowedFd<'_>,
        callers: &[Caller],
        deliver: &dyn Fn(&[u8]) -> io::Result<()>,
    ) -> io::Result<()> {
        if !callers.iter().all(Caller::can_be_unaccepted) {
            return Err(io::ErrorKind::InvalidInput.into());
        }
        // A new connection gets the buffer sizes of the listening socket. Its old buffers may have been larger.
        let before = tcp::buffers(listening)?;
        let longest = callers.iter().map(|caller| caller.connection.received.len()).max();
        let longest = longest.unwrap_or(0);
        if longest > SMALL_BYTES {
            set_word(listening, SOL, libc::SO_RCVBUFFORCE, (longest * 4) as u32)?;
            set_word(listening, SOL, tcp::SO_BUF_LOCK, before.locked & 3)?;
        }
        let shared = get_word(listening, SOL, libc::SO_REUSEPORT)? != 0;
        // Packets that different CPUs send could overtake each other.
        let pinned = PinnedToCpu::pin();
        let done = callers.iter().try_for_each(|caller| {
            let _sink = caller.sink(listening)?;
            let there = tcp::info(listening)?.waiting;
            deliver(&caller.opening(&self.knock(&caller.connection))?)?;
            if !shared {
                await_longer_queue(listening, there, caller)?;
            }
            caller.replay(deliver)
        });
        drop(pinned);
        if longest > SMALL_BYTES {
            tcp::set_buffers(listening, before)?;
        }
        done
    }

    /// Like [`Porter::let_in`], after an earlier attempt that may have let in the first of them: as many as wait at the
    /// socket now are not let in again.
    pub fn go_on(
        &self,
        listening: BorrowedFd<'_>,
        callers: &[Caller],
        deliver: &dyn Fn(&[u8]) -> io::Result<()>,
    ) -> io::Result<()> {
        let there = callers.len().min(tcp::info(listening)?.waiting as usize);
        let (there, rest) = callers.split_at(there);
        if let Some(last) = there.last() {
            let _sink = last.sink(listening)?;
            last.replay(deliver)?;
        }
        self.let_in(listening, rest, deliver)
    }

    /// The option that the porter looks for: the secret, and what the kernel must know about the connection (its
    /// `struct bpf_tcp_req_attrs`).
    fn knock(&self, connection: &Connection) -> [u8; 32] {
        let (for_ours, for_theirs) = connection.scales.unwrap_or_default();
        let mut option = [0; 32];
        option[..4].copy_from_slice(&[KNOCK, 32, 0, 0]);
        option[4..12].copy_from_slice(&self.secret.to_ne_bytes());
        // The peer's clock is unknown. The kernel takes zero to mean that.
        option[16..20].copy_from_slice(&connection.clock_ahead().unwrap_or_default().to_ne_bytes());
        option[20..22].copy_from_slice(&(connection.mss.min(u32::from(u16::MAX)) as u16).to_ne_bytes());
        option[22..29].copy_from_slice(&[
            for_theirs,
            for_ours,
            0,
            u8::from(connection.scales.is_some()),
            u8::from(connection.sack),
            u8::from(connection.timestamp.is_some()),
            0,
        ]);
        option
    }
}

impl Caller {
    /// Whether an unaccepted connection can have this state.
    fn can_be_unaccepted(&self) -> bool {
        let Connection {
            state, sending, deaf, ..
        } = &self.connection;
        matches!(state, State::Established | State::CloseWait) && sending.is_empty() && !deaf
    }

    /// Takes the place of a peer on the loopback device that may be gone. The kernel would answer the first acknowledgement
    /// for it with a reset, and the later bytes would be lost.
    fn sink(&self, listening: BorrowedFd<'_>) -> io::Result<Option<OwnedFd>> {
        let address = SocketAddr::new(self.from.ip().to_canonical(), self.from.port());
        if !address.ip().is_loopback() || !self.reset && !self.connection.state.fin_received() {
            return Ok(None);
        }
        let family = if address.is_ipv4() {
            AddressFamily::INET
        } else {
            AddressFamily::INET6
        };
        let make = || {
            Ok(net::socket_with(
                family,
                SocketType::STREAM,
                SocketFlags::CLOEXEC,
                None,
            )?)
        };
        let socket = namespace::in_network(namespace::open_of_socket(listening)?.as_fd(), make)?;
        Filter::dropping_all().attach(socket.as_fd())?;
        // In repair, it may share its port with any socket.
        tcp::enter_repair(socket.as_fd())?;
        net::bind(&socket, &address)?;
        net::listen(&socket, 0)?;
        Ok(Some(socket))
    }

    /// The last segment of the handshake.
    fn opening(&self, knock: &[u8; 32]) -> io::Result<Vec<u8>> {
        self.segment(0, wire::ACK, &[]).packet_with(knock)
    }

    /// Delivers again everything that the peer had sent.
    fn replay(&self, deliver: &dyn Fn(&[u8]) -> io::Result<()>) -> io::Result<()> {
        let mut at = 0;
        let received = &self.connection.received;
        let (before, rest) = received.split_at(self.urgent.unwrap_or(0).min(received.len()));
        for piece in before.chunks(PIECE_BYTES).chain(rest.chunks(PIECE_BYTES)) {
            let urgency = if self.urgent == Some(at as usize) { wire::URG } else { 0 };
            deliver(&self.segment(at, wire::ACK | wire::PSH | urgency, piece).packet()?)?;
            at += piece.len() as u32;
        }
        if self.connection.state.fin_received() {
            deliver(&self.segment(at, wire::ACK | wire::FIN, &[]).packet()?)?;
            at += 1;
        }
        if self.reset {
            deliver(&self.segment(at, wire::ACK | wire::RST, &[]).packet()?)?;
        }
        Ok(())
    }

    /// A segment of the peer. Its data begins `after` bytes behind the first unread byte.
    fn segment<'a>(&self, after: u32, flags: u8, bytes: &'a [u8]) -> Segment<'a> {
        let Connection { window, scales, .. } = &self.connection;
        let scale = scales.map_or(0, |(for_ours, _)| for_ours);
        Segment {
            from: self.from,
            to: self.to,
            sequence: self.connection.receive_from.wrapping_add(after),
            acknowledges: self.connection.send_from,
            flags,
            window: window[1].checked_shr(scale.into()).unwrap_or(0).min(u16::MAX.into()) as u16,
            bytes,
        }
    }
}

/// Waits until the queue is longer than before: the kernel may still be at work on the delivered packet.
fn await_longer_queue(listening: BorrowedFd<'_>, than: u32, caller: &Caller) -> io::Result<()> {
    let until = Instant::now() + LET_IN_TIMEOUT;
    while tcp::info(listening)?.waiting <= than {
        if Instant::now() > until {
            let what = format!("the kernel did not let {} wait at {}", caller.from, caller.to);
            return Err(io::Error::other(what));
        }
        std::thread::yield_now();
    }
    Ok(())
}

/// Keeps the calling thread on its present CPU until it is dropped.
struct PinnedToCpu(Option<CpuSet>);

impl PinnedToCpu {
    fn pin() -> PinnedToCpu {
        let before = sched_getaffinity(None).ok();
        let mut here = CpuSet::new();
        here.set(rustix::thread::sched_getcpu());
        // If the thread cannot be bound, the packets longest likely keep their order anyway.
        PinnedToCpu(before.filter(|_| sched_setaffinity(None, &here).is_ok()))
    }
}

impl Drop for PinnedToCpu {
    fn drop(&mut self) {
        if let Some(before) = &self.0 {
            let _ = sched_setaffinity(None, before);
        }
    }
}

/// The program's instructions, with the number of the kernel function and the secret filled in.
fn instructions(assign: u32, secret: u64) -> Vec<Instruction> {
    const CALL: u8 = 0x85;
    const LOAD_DOUBLE: u8 = 0x18;
    const PSEUDO_KERNEL_FUNCTION: u8 = 2;
    let mut all = OBJECT.instructions("porter");
    let mut placed = (0, 0);
    for at in 0..all.len() {
        if all[at].code == CALL && all[at].immediate == ASSIGN_PLACE {
            all[at].registers = PSEUDO_KERNEL_FUNCTION << 4;
            all[at].immediate = assign as i32;
            placed.0 += 1;
        }
        if all[at].code == LOAD_DOUBLE && at + 1 < all.len() {
            let value = all[at].immediate as u32 as u64 | (all[at + 1].immediate as u32 as u64) << 32;
            if value == SECRET_PLACE {
                all[at].immediate = secret as u32 as i32;
                all[at + 1].immediate = (secret >> 32) as u32 as i32;
                placed.1 += 1;
            }
        }
    }
    assert_eq!(placed, (1, 1), "the porter has another form");
    all
}
