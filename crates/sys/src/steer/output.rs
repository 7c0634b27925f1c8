//! The tables by which the machine's output rules bind programs (bpf/permits.h), and the frames of the lobby (bpf/output.h).

use super::entries::{Name, flow_key, parse_flow, u64_at};
use super::tables::Tables;
use rustix::time::{ClockId, clock_gettime};
use serde::{Deserialize, Serialize};
use std::io;
use std::ops::Range;
use std::time::Duration;

/// How long a permit lasts without a packet, as LINGERS in bpf/passages.h.
const PERMIT_LASTS: Duration = Duration::from_secs(120);
/// The members of `struct stub` in a frame.
const TICKET: Range<usize> = 6..10;
const VERDICT: Range<usize> = 10..12;

/// How a first packet is about to leave its nest.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Way {
    /// To the world, from an address of a node.
    ByPortal,
    /// To the world, from the outside address.
    ByGateway,
    /// To a machine's address for the nests.
    ToMachine,
    /// To a service on this machine's 127.0.0.1.
    ToLoopback,
}

/// What the programs know of a packet in the lobby.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Question {
    /// Its port and its destination. That of a ping has the port 0.
    pub flow: Name,
    /// The cookie of its socket.
    pub socket: u64,
    /// How long it has waited.
    pub age: Duration,
    /// The owner of its socket.
    pub user: u32,
    /// The group of its socket, or the overflow group if the kernel cannot be read.
    pub group: u32,
    /// The device by which this node's portal will send it; 0 if there is none.
    pub device: u32,
    /// How it is about to leave.
    pub way: Way,
    /// The portal, the gateway or the machine.
    pub hop: u16,
    /// The offset of a datagram's bytes in its frame; 0 if it is no datagram.
    pub payload: usize,
}

/// What becomes of a packet in the lobby.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Verdict {
    /// It goes on.
    Pass,
    /// It is lost.
    Drop,
    /// Its sender gets an ICMP error.
    Refuse(Refusal),
    /// It is for an address of this machine, whose NAT rules take it from there.
    Divert,
}

/// Why a destination is unreachable, by the error that the sender's kernel makes of it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Refusal {
    /// ENETUNREACH.
    Network,
    /// EHOSTUNREACH.
    Host,
    /// ECONNREFUSED.
    Port,
    /// EACCES, or EHOSTUNREACH for IPv4.
    Prohibited,
}

impl Refusal {
    /// The code of the ICMP error (RFC 1812, RFC 4443). It is one that Linux reports to the socket of this flow.
    fn code(self, flow: &Name) -> u8 {
        let is_datagram = i32::from(flow.proto) != libc::IPPROTO_TCP;
        let (of_four, of_six) = match self {
            Refusal::Network if is_datagram => (9, 1),
            Refusal::Host if is_datagram => (10, 1),
            Refusal::Network => (9, 0),
            Refusal::Host => (10, 3),
            Refusal::Port => (3, 4),
            Refusal::Prohibited => (13, 1),
        };
        if flow.six { of_six } else { of_four }
    }
}

impl Question {
    /// Writes a verdict into the frame that this question is about. Returns whether the frame must go back to the lobby.
    pub fn answer(&self, frame: &mut [u8], verdict: Verdict) -> bool {
        let stub = match verdict {
            Verdict::Drop => return false,
            Verdict::Pass => [0, 0],
            Verdict::Divert => [2, 0],
            Verdict::Refuse(refusal) => [1, refusal.code(&self.flow)],
        };
        frame[VERDICT].copy_from_slice(&stub);
        true
    }

    fn parse(bytes: &[u8]) -> Option<Question> {
        let bytes: &[u8; 64] = bytes.try_into().ok()?;
        let word = |at: usize| u32::from_ne_bytes([bytes[at], bytes[at + 1], bytes[at + 2], bytes[at + 3]]);
        let half = |at: usize| u16::from_ne_bytes([bytes[at], bytes[at + 1]]);
        let ways = [Way::ByPortal, Way::ByGateway, Way::ToMachine, Way::ToLoopback];
        Some(Question {
            flow: parse_flow(bytes)?,
            socket: u64_at(bytes, 24),
            age: since(u64_at(bytes, 32)),
            user: word(40),
            group: word(44),
            device: word(48),
            hop: half(52),
            payload: half(54).into(),
            way: *ways.get(usize::from(bytes[56]))?,
        })
    }
}

impl Tables {
    /// The question about a frame of the lobby. `None` if newer ones have pushed it out.
    pub fn question(&self, frame: &[u8]) -> io::Result<Option<Question>> {
        let Some(ticket) = frame.get(..VERDICT.end).map(|head| &head[TICKET]) else {
            return Ok(None);
        };
        Ok(self.questions.get(ticket)?.as_deref().and_then(Question::parse))
    }

    /// Whether the datagrams of a flow leave without a question.
    pub fn is_permitted(&self, flow: &Name) -> io::Result<bool> {
        let Some(peer) = flow.peer else { return Ok(false) };
        let permit = self.permits.get(&flow_key(flow, peer))?;
        Ok(permit.is_some_and(|permit| is_valid(&permit)))
    }

    /// All such flows that are `wanted`.
    pub fn permitted(&self, wanted: impl Fn(&Name) -> bool) -> io::Result<Vec<Name>> {
        let mut all = Vec::new();
        self.permits.for_each(|key, permit| {
            all.extend(parse_flow(key).filter(|flow| wanted(flow) && is_valid(permit)));
        })?;
        Ok(all)
    }

    /// Lets the datagrams of a flow leave without a question, until it pauses for long.
    pub fn permit(&self, flow: &Name) -> io::Result<()> {
        let peer = flow.peer.ok_or(io::ErrorKind::InvalidInput)?;
        let now = now().as_nanos() as u64;
        let permit = [0, now, now, 0].map(u64::to_ne_bytes);
        self.permits.set(&flow_key(flow, peer), permit.as_flattened())
    }

    /// Opens exactly these ports of the machine's 127.0.0.1 to containers and to other nodes.
    pub fn set_localhost_ports(&self, ports: impl IntoIterator<Item = u16>) -> io::Result<()> {
        let mut bits = vec![0u8; 8192];
        for port in ports {
            bits[usize::from(port / 8)] |= 1 << (port % 8);
        }
        self.localhost_ports.set(&[0; 4], &bits)
    }
}

/// Whether a `struct permit` is granted, and was used of late.
fn is_valid(permit: &[u8]) -> bool {
    u64_at(permit, 8) != 0 && since(u64_at(permit, 16)) <= PERMIT_LASTS
}

fn since(time_ns: u64) -> Duration {
    now().saturating_sub(Duration::from_nanos(time_ns))
}

/// The clock of the programs.
fn now() -> Duration {
    Duration::try_from(clock_gettime(ClockId::MonotonicCoarse)).unwrap_or_default()
}
