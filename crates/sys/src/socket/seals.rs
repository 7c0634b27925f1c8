//! Tells whether setsockopt(2) was called for a socket.
//!
//! A *seal* is a number that the kernel keeps with a socket. A BPF program removes it at the beginning of each
//! setsockopt(2), see Documentation/bpf/prog_cgroup_sockopt.rst. The kernel does not run the program for 32-bit calls.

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

fn key(socket: BorrowedFd<'_>) -> [u8; 4] {
    socket.as_raw_fd().to_ne_bytes()
}

fn program(map: &Map) -> Vec<Instruction> {
    /// The offset of `optlen` in `struct bpf_sockopt`.
    const LENGTH_AT: i16 = 32;
    const SK_STORAGE_DELETE: i32 = 108;
    let op = |code, to: u8, from: u8, offset, immediate| Instruction {
        code,
        registers: to | from << 4,
        offset,
        immediate,
    };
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
