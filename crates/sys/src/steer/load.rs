//! Makes the tables, and loads programs for them.

use super::tables::{NAMES, Tables};
use crate::bpf::fields::{kernel_function, offsets_of};
use crate::bpf::{self, Map, Object, object};
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};

static OBJECT: Object = object!("steer");

/// The number that stands for `has_portals` in bpf/passages.h, in both halves of a constant.
const PORTALS_PLACE: i32 = 0x0b5e_55ed;
/// The number that stands for bpf_dynptr_from_skb in bpf/firewall.h.
const VIEW_PLACE: i32 = 0x7ffd;
/// The table of bpf/steps.h, and its programs in the order of `enum step`.
const STEPS_TABLE: &str = "steps";
const STEPS: [Program; 2] = [Program::ToInside, Program::ThroughPortal];
/// In the order of `enum member` in bpf/output.h.
const MEMBERS: [&str; 11] = [
    "sk_buff.sk",
    "sock.sk_socket",
    "socket.file",
    "file.f_inode",
    "inode.i_gid",
    "sk_buff.dev",
    "net_device.nd_net",
    "net.nf.hooks_ipv4",
    "net.nf.hooks_ipv6",
    "net.xfrm.policy_count",
    "net.xfrm.policy_default",
];

/// A program, by the packets or calls that it sees.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Program {
    /// Packets that leave the nest by its own device. Packets to the same nest turn back here.
    NestEgress,
    /// Packets that come out of the host's end of that device: all others that leave the nest.
    NestOut,
    /// Packets that arrive by an Ethernet device of the machine, from other nodes or from the world.
    DeviceIn,
    /// Packets that arrive by a device of the machine that has no Ethernet headers.
    BareIn,
    /// Packets that arrive by a tunnel device.
    TunnelIn,
    /// Packets that come from the device where held packets wait.
    ParkIn,
    /// Packets that the machine itself sends to the nests.
    MachineOut,
    /// connect(2) of IPv4 sockets on the machine to its localhost.
    MachineConnect4,
    /// connect(2) of IPv6 sockets on the machine to its localhost.
    MachineConnect6,
    /// Packets that have passed the machine's firewall.
    Admit,
    /// Packets to private networks, and those that may be. Other programs lead to it.
    PrivateIn,
    /// Packets from private networks. [`Program::PrivateEdge`] leads to it.
    PrivateOut,
    /// Packets that come out of the machine's end of a private network's device.
    PrivateEdge,
    /// Packets that enter the container's end.
    PrivateEgress,
    /// First packets on their way into the lobby.
    LobbyOut,
    /// Those that come back with a verdict.
    LobbyIn,
    /// Packets of the daemon's own sockets that have passed the machine's output rules.
    CatchTrial,
    /// Packets to the inside address. Other programs lead to this step.
    ToInside,
    /// Packets that leave by an address of this machine. Other programs lead to this step.
    ThroughPortal,
}

impl Program {
    /// All programs.
    pub const ALL: [Program; 19] = [
        Program::NestEgress,
        Program::NestOut,
        Program::DeviceIn,
        Program::BareIn,
        Program::TunnelIn,
        Program::ParkIn,
        Program::MachineOut,
        Program::MachineConnect4,
        Program::MachineConnect6,
        Program::Admit,
        Program::PrivateIn,
        Program::PrivateOut,
        Program::PrivateEdge,
        Program::PrivateEgress,
        Program::LobbyOut,
        Program::LobbyIn,
        Program::CatchTrial,
        Program::ToInside,
        Program::ThroughPortal,
    ];

    /// Its name in the object, its type, and the type of its attachment.
    fn definition(self) -> (&'static str, u32, u32) {
        const CLASSIFIER: u32 = 3;
        const CGROUP_PACKET: u32 = 8;
        const SOCKET_ADDRESS: u32 = 18;
        const NETFILTER: u32 = 32;
        match self {
            Program::NestEgress => ("nest_egress", CLASSIFIER, 0),
            Program::NestOut => ("nest_out", CLASSIFIER, 0),
            Program::DeviceIn => ("device_in", CLASSIFIER, 0),
            Program::BareIn => ("bare_in", CLASSIFIER, 0),
            Program::TunnelIn => ("tunnel_in", CLASSIFIER, 0),
            Program::ParkIn => ("park_in", CLASSIFIER, 0),
            Program::MachineOut => ("machine_out", CLASSIFIER, 0),
            Program::MachineConnect4 => ("machine_connect4", SOCKET_ADDRESS, bpf::CONNECT4),
            Program::MachineConnect6 => ("machine_connect6", SOCKET_ADDRESS, bpf::CONNECT6),
            Program::Admit => ("admit", NETFILTER, bpf::NETFILTER),
            Program::PrivateIn => ("private_in", CLASSIFIER, 0),
            Program::PrivateOut => ("private_out", CLASSIFIER, 0),
            Program::PrivateEdge => ("private_edge", CLASSIFIER, 0),
            Program::PrivateEgress => ("private_egress", CLASSIFIER, 0),
            Program::LobbyOut => ("lobby_out", CLASSIFIER, 0),
            Program::LobbyIn => ("lobby_in", CLASSIFIER, 0),
            Program::CatchTrial => ("catch_trial", CGROUP_PACKET, bpf::EGRESS),
            Program::ToInside => ("inside_step", CLASSIFIER, 0),
            Program::ThroughPortal => ("portal_step", CLASSIFIER, 0),
        }
    }
}

/// A number that differs between builds whose programs differ (FNV-1a).
pub fn fingerprint() -> u64 {
    let words = OBJECT.programs.iter().flat_map(|(_, bytes)| bytes.as_chunks().0);
    let words = words.copied().map(u64::from_le_bytes);
    words.fold(0xcbf2_9ce4_8422_2325, |hash, word| {
        (hash ^ word).wrapping_mul(0x0100_0000_01b3).rotate_left(29)
    })
}

impl Tables {
    /// Takes the first tables in the order of [`Tables::fds`], and makes the others. Without portals, their tables have
    /// no room. The table of steps is new and empty.
    pub fn complete(mut fds: Vec<OwnedFd>, has_portals: bool) -> io::Result<Tables> {
        for (at, name) in NAMES.iter().enumerate().skip(fds.len()) {
            let map = make_map(name, has_portals || at < Tables::BEFORE_PORTALS)?;
            fds.push(map.as_fd().try_clone_to_owned()?);
        }
        Tables::from_fds(fds, make_map(STEPS_TABLE, true)?)
    }

    /// The descriptor of a table that the programs define.
    fn named(&self, name: &str) -> BorrowedFd<'_> {
        if name == STEPS_TABLE {
            return self.steps.as_fd();
        }
        let at = NAMES.iter().position(|known| *known == name);
        self.fds()[at.expect("NAMES has each table of the programs")]
    }
}

fn make_map(name: &str, is_used: bool) -> io::Result<Map> {
    let [kind, key_bytes, value_bytes, most_entries, flags] = OBJECT.map(name);
    let most_entries = if is_used { most_entries } else { 1 };
    let made = Map::make([kind, key_bytes, value_bytes, most_entries, flags]);
    made.map_err(|e| io::Error::new(e.kind(), format!("the BPF map {name}: {e}")))
}

/// The programs of this build for one set of tables, ready to be loaded.
#[derive(Debug)]
pub struct Programs<'a> {
    tables: &'a Tables,
    has_portals: bool,
}

impl<'a> Programs<'a> {
    /// With portals, the nests use the addresses of the machines.
    pub fn of(tables: &'a Tables, has_portals: bool) -> Programs<'a> {
        Programs { tables, has_portals }
    }

    /// Fills the table of steps. A program that is attached before this would drop the packets that it hands on.
    pub fn load_steps(&self) -> io::Result<()> {
        for (index, step) in (0u32..).zip(STEPS) {
            if step == Program::ThroughPortal && !self.has_portals {
                continue;
            }
            let program = self.load(step)?;
            let descriptor = program.as_raw_fd().to_ne_bytes();
            self.tables.steps.set(&index.to_ne_bytes(), &descriptor)?;
        }
        Ok(())
    }

    /// Loads one program into the kernel.
    pub fn load(&self, program: Program) -> io::Result<OwnedFd> {
        // Under `lockdown=confidentiality` no program may read the kernel. Sockets then have no group, and each first packet needs a trial.
        if program == Program::LobbyOut
            && let Ok(loaded) = offsets_of(&MEMBERS).and_then(|offsets| self.load_with(program, &offsets))
        {
            return Ok(loaded);
        }
        self.load_with(program, &[0; MEMBERS.len()])
    }

    /// `offsets` are those of [`MEMBERS`].
    fn load_with(&self, program: Program, offsets: &[u32]) -> io::Result<OwnedFd> {
        const CALL: u8 = 0x85;
        const LOAD_DOUBLE: u8 = 0x18;
        const PSEUDO_KERNEL_FUNCTION: u8 = 2;
        let (name, kind, hook) = program.definition();
        let maps = Vec::from_iter(OBJECT.maps.iter().map(|(name, _)| self.tables.named(name)));

        let mut all = OBJECT.link(name, &maps, offsets);
        for at in 0..all.len() {
            match (all[at].code, all[at].immediate) {
                (LOAD_DOUBLE, PORTALS_PLACE) => {
                    all[at].immediate = i32::from(self.has_portals);
                    all[at + 1].immediate = 0;
                }
                (CALL, VIEW_PLACE) => {
                    all[at].registers = PSEUDO_KERNEL_FUNCTION << 4;
                    all[at].immediate = kernel_function("bpf_dynptr_from_skb")? as i32;
                }
                _ => {}
            }
        }

        let loaded = bpf::load(name, kind, hook, &all);
        loaded.map_err(|e| io::Error::new(e.kind(), format!("the BPF program {name}: {e}")))
    }
}
