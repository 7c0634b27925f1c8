//! Tells whether setsockopt(2) was called for a socket.
//!
//! A *seal* is a number that the kernel keeps with a socket. A BPF program removes it at the beginning of each
//! setsockopt(2), see Documentation/bpf/prog_cgroup_sockopt.rst. The kernel does not run the program for 32-bit calls,
//! which a 64-bit program can make too. [`NarrowCalls`] notices those.

use crate::bpf::{self, Instruction, Map};
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::path::Path;

/// BPF_PROG_TYPE_CGROUP_SOCKOPT and BPF_CGROUP_SETSOCKOPT.
const PROGRAM_TYPE: u32 = 25;
const HOOK: u32 = 22;

/// Seals on sockets. They and the program are removed with this value.
#[derive(Debug)]
pub struct Seals {
    map: Map,
    _links: Vec<OwnedFd>,
}

impl Seals {
    /// Watches the sockets that were made in these control groups or below them.
    pub fn new(cgroups: &[&Path]) -> io::Result<Seals> {
        let map = Map::of_sockets()?;
        let program = bpf::load("dunlin_seals", PROGRAM_TYPE, HOOK, &program(&map))?;
        let attach = |cgroup| bpf::attach_to_cgroup(program.as_fd(), File::open(cgroup)?.as_fd(), HOOK);
        let _links = cgroups.iter().map(attach).collect::<io::Result<_>>()?;
        Ok(Seals { map, _links })
    }

    /// Seals a socket with a number. Returns `false`, and leaves no seal, if the socket is not watched.
    pub fn seal(&self, socket: BorrowedFd<'_>, number: u64) -> io::Result<bool> {
        self.map.set(&key(socket), &number.to_ne_bytes())?;
        // This option cannot be set, but the attempt must break the seal.
        let _ = super::set(socket, libc::SOL_SOCKET, libc::SO_TYPE, &[0; 4]);
        if self.map.remove(&key(socket))? {
            return Ok(false);
        }
        self.map.set(&key(socket), &number.to_ne_bytes()).map(|()| true)
    }

    /// Whether the socket was sealed with this number, and no setsockopt(2) has begun since.
    pub fn is_intact(&self, socket: BorrowedFd<'_>, number: u64) -> bool {
        matches!(self.map.get(&key(socket)), Ok(Some(seal)) if seal == number.to_ne_bytes())
    }
}

/// Notices setsockopt(2) at the 32-bit entry, by any task and for any socket. Each system call of the machine takes a little
/// longer while this exists.
#[derive(Debug)]
pub struct NarrowCalls {
    flag: Map,
    _link: OwnedFd,
}

impl NarrowCalls {
    /// The numbers of setsockopt(2) and socketcall(2) at that entry.
    pub const NUMBERS: [i32; 2] = [366, 102];

    /// Needs the kernel's tracepoints of system calls.
    pub fn watch() -> io::Result<NarrowCalls> {
        const ARRAY: u32 = 2;
        const RAW_TRACEPOINT: u32 = 17;
        let flag = Map::make([ARRAY, 4, 4, 1, 0])?;
        let program = bpf::load("dunlin_narrow", RAW_TRACEPOINT, 0, &narrow_program(&flag))?;
        let _link = bpf::attach_to_tracepoint(program.as_fd(), c"sys_enter")?;
        Ok(NarrowCalls { flag, _link })
    }

    /// Whether one may have begun. The tracepoint does not tell the entry, so a getuid(2) can count too.
    pub fn has_seen_one(&self) -> bool {
        !matches!(self.flag.get(&[0; 4]), Ok(Some(flag)) if flag == [0; 4])
    }
}

fn op(code: u8, to: u8, from: u8, offset: i16, immediate: i32) -> Instruction {
    Instruction {
        code,
        registers: to | from << 4,
        offset,
        immediate,
    }
}

fn narrow_program(flag: &Map) -> Vec<Instruction> {
    /// The offset of `bx` in `struct pt_regs`, and its value in a socketcall(2) for setsockopt(2).
    const FIRST_ARGUMENT_AT: i32 = 40;
    const SETSOCKOPT: i32 = 14;
    const PROBE_READ_KERNEL: i32 = 113;
    let [direct, multiplexed] = NarrowCalls::NUMBERS;
    vec![
        // The context has the registers and the call's number.
        op(0x79, 2, 1, 8, 0),
        op(0x15, 2, 0, 9, direct),
        op(0x55, 2, 0, 11, multiplexed),
        // bpf_probe_read_kernel(stack, 4, &registers->bx)
        op(0x79, 3, 1, 0, 0),
        op(0x07, 3, 0, 0, FIRST_ARGUMENT_AT),
        op(0xbf, 1, 10, 0, 0),
        op(0x07, 1, 0, 0, -8),
        op(0xb7, 2, 0, 0, 4),
        op(0x85, 0, 0, 0, PROBE_READ_KERNEL),
        op(0x61, 2, 10, -8, 0),
        op(0x55, 2, 0, 3, SETSOCKOPT),
        // flag[0] = 1
        op(0x18, 1, 2, 0, flag.as_fd().as_raw_fd()),
        op(0, 0, 0, 0, 0),
        op(0x62, 1, 0, 0, 1),
        // return 0
        op(0xb7, 0, 0, 0, 0),
        op(0x95, 0, 0, 0, 0),
    ]
}

fn key(socket: BorrowedFd<'_>) -> [u8; 4] {
    socket.as_raw_fd().to_ne_bytes()
}

fn program(map: &Map) -> Vec<Instruction> {
    /// The offset of `optlen` in `struct bpf_sockopt`.
    const LENGTH_AT: i16 = 32;
    const SK_STORAGE_DELETE: i32 = 108;
    vec![
        // context->optlen = 0, so that the kernel uses the caller's own buffer
        op(0xb7, 2, 0, 0, 0),
        op(0x63, 1, 2, LENGTH_AT, 0),
        // bpf_sk_storage_delete(map, context->sk)
        op(0x79, 2, 1, 0, 0),
        op(0x18, 1, 1, 0, map.as_fd().as_raw_fd()),
        op(0, 0, 0, 0, 0),
        op(0x85, 0, 0, 0, SK_STORAGE_DELETE),
        // return 1, which lets the call go on
        op(0xb7, 0, 0, 0, 1),
        op(0x95, 0, 0, 0, 0),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;
    use std::net::TcpListener;

    #[test]
    fn setting_an_option_breaks_the_seal_of_that_socket() {
        let seals = Seals::new(&[&crate::cgroup::own().unwrap()]).unwrap();
        let [changed, same] = [(); 2].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
        assert!(seals.seal(changed.as_fd(), 1).unwrap() && seals.seal(same.as_fd(), 2).unwrap());
        changed.try_clone().unwrap().set_ttl(7).unwrap();
        assert_eq!(changed.ttl().unwrap(), 7);
        assert!(!seals.is_intact(changed.as_fd(), 1));
        assert!(seals.is_intact(same.as_fd(), 2) && !seals.is_intact(same.as_fd(), 1));
    }

    #[test]
    fn a_socket_of_another_control_group_gets_no_seal() {
        let group = crate::cgroup::own()
            .unwrap()
            .join(format!("dunlin-seals-{}", std::process::id()));
        fs::create_dir(&group).unwrap();
        let socket = TcpListener::bind("127.0.0.1:0").unwrap();
        let found = Seals::new(&[&group])
            .and_then(|seals| Ok(seals.seal(socket.as_fd(), 1)? || seals.is_intact(socket.as_fd(), 1)));
        fs::remove_dir(group).unwrap();
        assert!(!found.unwrap());
    }
}
