//! The park: held packets wait in a device's queue, and are read and written back in order.
//!
//! A packet is written back to the device as it was read, and the program on the device steers it. The packets of one
//! endpoint keep their order. Packets of other holds are kept, in front of those that are still to come.

use dunlin_sys::steer::Name;
use dunlin_sys::tap::{HEADER_BYTES, MAX_PACKET_BYTES, Tap};
use std::collections::{HashMap, HashSet, VecDeque};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::{Duration, Instant};

/// How long a flush goes on if packets keep coming.
const FLUSH_WITHIN: Duration = Duration::from_millis(20);
/// How many packets a lasting hold keeps: the latest. Their senders may pause for minutes before they repeat them.
const LASTING_PACKETS: usize = 256;

/// The packets that wait, and the holds that they belong to.
#[derive(Debug)]
pub struct Park {
    tap: Tap,
    buffer: Vec<u8>,
    /// The names of the endpoints that are held, with the number of their hold.
    held: HashMap<Name, u64>,
    last_hold: u64,
    /// The holds of programs that sleep.
    lasting: HashSet<u64>,
    /// Packets that were read while those of another hold were let go, in order, by hold.
    kept: HashMap<u64, VecDeque<Vec<u8>>>,
    /// The endpoints of fragmented packets. Only the first fragment has ports.
    fragments: HashMap<Fragment, Name>,
}

/// The source, the number and the protocol of a fragmented packet.
pub type Fragment = (IpAddr, u32, u8);

impl Park {
    /// A park with no holds.
    pub fn new(tap: Tap) -> Park {
        Park {
            tap,
            buffer: vec![0; MAX_PACKET_BYTES],
            held: HashMap::new(),
            last_hold: 0,
            lasting: HashSet::new(),
            kept: HashMap::new(),
            fragments: HashMap::new(),
        }
    }

    /// The number for a new hold. It is at least `least`, and higher than all before.
    pub fn next_hold(&mut self, least: u64) -> u64 {
        self.last_hold = least.max(self.last_hold + 1);
        self.last_hold
    }

    /// Adds endpoints to a hold.
    pub fn hold(&mut self, hold: u64, names: impl IntoIterator<Item = Name>) {
        self.held.extend(names.into_iter().map(|name| (name, hold)));
    }

    /// Limits what a hold keeps, because it may last for any time.
    pub fn make_lasting(&mut self, hold: u64) {
        self.lasting.insert(hold);
    }

    /// Whether there is such a hold.
    pub fn has_lasting(&self) -> bool {
        !self.lasting.is_empty()
    }

    /// Removes a hold. The steering table must not hold its endpoints any more.
    pub fn end(&mut self, hold: u64) {
        self.held.retain(|_, held| *held != hold);
        self.lasting.remove(&hold);
        if self.held.is_empty() {
            self.fragments.clear();
        }
    }

    /// Lets the packets of one hold go on, and those that belong to no hold.
    pub fn flush(&mut self, hold: u64) -> io::Result<()> {
        for packet in self.kept.remove(&hold).unwrap_or_default() {
            self.pass(&packet);
        }
        let deadline = Instant::now() + FLUSH_WITHIN;
        while self.sort_next(Some(hold))? && Instant::now() <= deadline {}
        Ok(())
    }

    /// Lets the packets go on that belong to no hold.
    pub fn flush_strays(&mut self) -> io::Result<()> {
        let deadline = Instant::now() + FLUSH_WITHIN;
        while self.sort_next(None)? && Instant::now() <= deadline {}
        Ok(())
    }

    /// Lets the next packet go on, unless it belongs to another hold than `ending`. Returns whether there was one.
    fn sort_next(&mut self, ending: Option<u64>) -> io::Result<bool> {
        let Some(length) = self.tap.receive(&mut self.buffer)? else {
            return Ok(false);
        };
        match self.hold_of_packet().filter(|hold| Some(*hold) != ending) {
            Some(hold) => {
                let kept = self.kept.entry(hold).or_default();
                kept.push_back(self.buffer[..length].to_vec());
                if self.lasting.contains(&hold) && kept.len() > LASTING_PACKETS {
                    kept.pop_front();
                }
            }
            None => self.pass(&self.buffer[..length]),
        }
        Ok(true)
    }

    /// The daemon's end of the device, for poll(2).
    pub fn tap(&self) -> &Tap {
        &self.tap
    }

    fn pass(&self, packet: &[u8]) {
        // If the kernel does not accept a packet, it is lost as on any network, and protocols like TCP send it again.
        if let Err(e) = self.tap.send(packet) {
            tracing::debug!("a held packet of {} bytes is lost: {e}", packet.len());
        }
    }

    /// The hold that the packet in the buffer belongs to.
    fn hold_of_packet(&mut self) -> Option<u64> {
        let frame = &self.buffer[HEADER_BYTES..];
        if let Some(hold) = private_place(frame).and_then(|name| self.held.get(&name)) {
            return Some(*hold);
        }
        let parsed = parse(frame)?;
        let flow = match parsed {
            Parsed::Later(fragment) => *self.fragments.get(&fragment)?,
            Parsed::Whole(flow, _) => flow,
        };
        let port = Name { peer: None, ..flow };
        let (name, hold) = [flow, port].iter().find_map(|n| self.held.get_key_value(n))?;
        if let Parsed::Whole(_, Some(fragment)) = parsed {
            self.fragments.insert(fragment, *name);
        }
        Some(*hold)
    }
}

/// The endpoint that a packet is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Parsed {
    /// The endpoint, and an identifier if this is the first of several fragments.
    Whole(Name, Option<Fragment>),
    /// A later fragment, which has no ports.
    Later(Fragment),
}

/// Parses a frame in the same way as `bpf/packet.h`. A packet that is not understood belongs to no hold.
pub fn parse(frame: &[u8]) -> Option<Parsed> {
    match u16_at(frame, 12)? {
        0x0800 => {
            let ip = frame.get(14..)?;
            let l4 = usize::from(ip.first()? & 15) * 4;
            let (proto, fragment) = (*ip.get(9)?, u16_at(ip, 6)?);
            let id = (v4(ip, 12)?, u32::from(u16_at(ip, 4)?), proto);
            if fragment & 0x1fff != 0 {
                return Some(Parsed::Later(id));
            }
            let first = (fragment & 0x2000 != 0).then_some(id);
            let inner = |error: &[u8]| {
                let inner = error.get(8..)?;
                let l4 = usize::from(inner.first()? & 15) * 4;
                Some(reversed(false, *inner.get(9)?, v4(inner, 16)?, inner.get(l4..)?))
            };
            let name = match proto {
                1 => inner(ip.get(l4..)?)??,
                _ => direct(false, proto, v4(ip, 12)?, ip.get(l4..)?)?,
            };
            Some(Parsed::Whole(name, first))
        }
        0x86dd => {
            let ip = frame.get(14..)?;
            let (mut proto, mut at) = (*ip.get(6)?, 40);
            let mut first = None;
            let source = v6(ip, 8)?;
            for _ in 0..3 {
                let head = ip.get(at..);
                match proto {
                    44 => {
                        let head = head?;
                        let id = u32::from(u16_at(head, 4)?) << 16 | u32::from(u16_at(head, 6)?);
                        proto = *head.first()?;
                        let offset = u16_at(head, 2)?;
                        let fragment = (source, id, proto);
                        if offset & 0xfff8 != 0 {
                            return Some(Parsed::Later(fragment));
                        }
                        first = (offset & 1 != 0).then_some(fragment);
                        at += 8;
                    }
                    0 | 43 | 60 => {
                        proto = *head?.first()?;
                        at += 8 + usize::from(*head?.get(1)?) * 8;
                    }
                    _ => break,
                }
            }
            let rest = ip.get(at..)?;
            let name = match proto {
                58 => {
                    let inner = rest.get(8..)?;
                    reversed(true, *inner.get(6)?, v6(inner, 24)?, inner.get(40..)?)?
                }
                _ => direct(true, proto, source, rest)?,
            };
            Some(Parsed::Whole(name, first))
        }
        _ => None,
    }
}

/// The entry that steers a frame if its destination is a private address, as `place_of` in `bpf/networks.h`.
fn private_place(frame: &[u8]) -> Option<Name> {
    const SYN_ACK_RST: u8 = 0x16;
    let ip = frame.get(14..).filter(|_| u16_at(frame, 12) == Some(0x0800))?;
    let flags = ip.get(usize::from(ip.first()? & 15) * 4 + 13);
    let is_opening = ip.get(9) == Some(&6) && u16_at(ip, 6)? & 0x1fff == 0 && flags? & SYN_ACK_RST == 2;
    name(
        false,
        if is_opening { 6 } else { 17 },
        0,
        SocketAddr::new(v4(ip, 16)?, 0),
    )
}

/// The endpoint that a packet from `source` is for.
fn direct(six: bool, proto: u8, source: IpAddr, l4: &[u8]) -> Option<Name> {
    name(six, proto, u16_at(l4, 2)?, SocketAddr::new(source, u16_at(l4, 0)?))
}

/// The endpoint that an ICMP error is for: the sender of the packet to `target` that the error is about.
fn reversed(six: bool, proto: u8, target: IpAddr, l4: &[u8]) -> Option<Name> {
    name(six, proto, u16_at(l4, 0)?, SocketAddr::new(target, u16_at(l4, 2)?))
}

fn name(six: bool, proto: u8, port: u16, peer: SocketAddr) -> Option<Name> {
    matches!(proto, 6 | 17).then_some(Name {
        proto,
        six,
        port,
        peer: Some(peer),
    })
}

fn u16_at(bytes: &[u8], at: usize) -> Option<u16> {
    Some(u16::from_be_bytes(bytes.get(at..at + 2)?.try_into().ok()?))
}

fn v4(bytes: &[u8], at: usize) -> Option<IpAddr> {
    let octets: [u8; 4] = bytes.get(at..at + 4)?.try_into().ok()?;
    Some(IpAddr::V4(Ipv4Addr::from(octets)))
}

fn v6(bytes: &[u8], at: usize) -> Option<IpAddr> {
    let octets: [u8; 16] = bytes.get(at..at + 16)?.try_into().ok()?;
    Some(IpAddr::V6(Ipv6Addr::from(octets)))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// An Ethernet frame of IPv4 with 4 bytes of ports.
    fn frame(proto: u8, fragment: u16, payload: &[u8]) -> Vec<u8> {
        let mut frame = vec![0; 12];
        frame.extend([0x08, 0x00, 0x45, 0, 0, 0, 0x12, 0x34]);
        frame.extend(fragment.to_be_bytes());
        frame.extend([64, proto, 0, 0, 192, 0, 2, 7, 10, 0, 0, 1]);
        frame.extend(payload);
        frame
    }

    #[test]
    fn packets_and_icmp_errors_are_matched_to_endpoints() {
        let ports = [0x12, 0x67, 0, 80];
        let Some(Parsed::Whole(name, None)) = parse(&frame(6, 0, &ports)) else {
            panic!("a whole packet");
        };
        assert_eq!((name.port, name.peer), (80, Some("192.0.2.7:4711".parse().unwrap())));
        // An ICMP error from 192.0.2.7 about a packet that port 80 has sent.
        let mut sent = frame(17, 0, &[0, 80, 0x12, 0x67]).split_off(14);
        sent.swap(12, 16);
        sent[12..20].copy_from_slice(&[10, 0, 0, 1, 192, 0, 2, 7]);
        let error = frame(1, 0, &[&[3, 3, 0, 0, 0, 0, 0, 0][..], &sent].concat());
        let Some(Parsed::Whole(name, None)) = parse(&error) else {
            panic!("a whole packet");
        };
        assert_eq!((name.proto, name.port), (17, 80));
        assert_eq!(name.peer, Some("192.0.2.7:4711".parse().unwrap()));
    }

    #[test]
    fn fragments_are_recognised_and_truncated_packets_ignored() {
        let first = parse(&frame(17, 0x2000, &[0, 1, 0, 2])).unwrap();
        let later = parse(&frame(17, 0x2001, &[])).unwrap();
        let (Parsed::Whole(_, Some(a)), Parsed::Later(b)) = (first, later) else {
            panic!("{first:?} {later:?}");
        };
        assert_eq!(a, b);
        let whole = frame(6, 0, &[0, 1, 0, 2]);
        for length in 0..whole.len() {
            assert_eq!(parse(&whole[..length]), None, "{length}");
        }
    }
}
