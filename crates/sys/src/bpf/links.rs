//! Attaches programs to devices, to control groups and to netfilter. A *link* is the descriptor of an attachment.

use super::{call, info};
use std::ffi::CStr;
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd, FromRawFd, OwnedFd};

const PROGRAM_ATTACH: u32 = 8;
const LINK_CREATE: u32 = 28;

pub(crate) const NETFILTER: u32 = 45;
const TCX_INGRESS: u32 = 46;
const TCX_EGRESS: u32 = 47;
/// The packets that the sockets of a control group send.
pub(crate) const EGRESS: u32 = 1;
pub(crate) const CONNECT4: u32 = 10;
pub(crate) const CONNECT6: u32 = 11;
/// Attaches a program in front of all others.
const BEFORE: u32 = 1 << 3;

/// The direction of the packets that a program sees.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Side {
    /// Packets that the device receives.
    Ingress,
    /// Packets that the device sends.
    Egress,
}

impl Side {
    fn hook(self) -> u32 {
        match self {
            Side::Ingress => TCX_INGRESS,
            Side::Egress => TCX_EGRESS,
        }
    }
}

/// Like [`attach`], without a link. The program stays until the device is removed.
pub fn attach_for_good(program: BorrowedFd<'_>, device: u32, side: Side) -> io::Result<()> {
    let mut attr = [device, program.as_raw_fd() as u32, side.hook(), 0];
    // SAFETY: the array has no pointers.
    unsafe { call(PROGRAM_ATTACH, &mut attr).map(drop) }
}

/// Attaches a program to a device of the calling thread's network namespace, in front of all others. It stays until the
/// last copy of the returned descriptor is closed or the device is removed.
pub fn attach(program: BorrowedFd<'_>, device: u32, side: Side) -> io::Result<OwnedFd> {
    #[repr(C)]
    struct Link {
        program: u32,
        device: u32,
        kind: u32,
        flags: u32,
        relative: u32,
        pad: u32,
        revision: u64,
    }
    let mut attr = Link {
        program: program.as_raw_fd() as u32,
        device,
        kind: side.hook(),
        flags: BEFORE,
        relative: 0,
        pad: 0,
        revision: 0,
    };
    // SAFETY: the structure has no pointers. The result is a new descriptor that nobody else has.
    unsafe { call(LINK_CREATE, &mut attr).map(|fd| OwnedFd::from_raw_fd(fd as i32)) }
}

/// Attaches a program to connect(2) of all processes in a control group and below it, for IPv4 or IPv6 sockets. It
/// stays until the last copy of the returned descriptor is closed.
pub fn attach_to_connect(program: BorrowedFd<'_>, cgroup: BorrowedFd<'_>, six: bool) -> io::Result<OwnedFd> {
    attach_to_cgroup(program, cgroup, if six { CONNECT6 } else { CONNECT4 })
}

pub(crate) fn attach_to_cgroup(program: BorrowedFd<'_>, cgroup: BorrowedFd<'_>, hook: u32) -> io::Result<OwnedFd> {
    // The program, the control group, the type of attachment and flags.
    let mut attr = [program.as_raw_fd() as u32, cgroup.as_raw_fd() as u32, hook, 0];
    // SAFETY: the array has no pointers. The result is a new descriptor that nobody else has.
    unsafe { call(LINK_CREATE, &mut attr).map(|fd| OwnedFd::from_raw_fd(fd as i32)) }
}

/// Attaches a program to a raw tracepoint, for all tasks of the machine.
pub(crate) fn attach_to_tracepoint(program: BorrowedFd<'_>, name: &CStr) -> io::Result<OwnedFd> {
    const RAW_TRACEPOINT_OPEN: u32 = 17;
    let mut attr = [name.as_ptr() as u64, program.as_raw_fd() as u64];
    // SAFETY: the kernel reads `name`, a C string. The result is a new descriptor that nobody else has.
    unsafe { call(RAW_TRACEPOINT_OPEN, &mut attr).map(|fd| OwnedFd::from_raw_fd(fd as i32)) }
}

/// Attaches a program behind all input chains of netfilter, for IPv4 or IPv6, in the calling thread's network
/// namespace. Flushing the rules does not remove it.
pub fn attach_to_input(program: BorrowedFd<'_>, six: bool) -> io::Result<OwnedFd> {
    let family = if six { libc::NFPROTO_IPV6 } else { libc::NFPROTO_IPV4 } as u32;
    // The last priority is that of conntrack's confirmation. No two programs can have the same one.
    for priority in (i32::MAX as u32 - 64..i32::MAX as u32).rev() {
        let hook = libc::NF_INET_LOCAL_IN as u32;
        let mut attr = [program.as_raw_fd() as u32, 0, NETFILTER, 0, family, hook, priority, 0];
        // SAFETY: the array has no pointers. The result is a new descriptor that nobody else has.
        match unsafe { call(LINK_CREATE, &mut attr).map(|fd| OwnedFd::from_raw_fd(fd as i32)) } {
            Err(error) if error.raw_os_error() == Some(libc::EBUSY) => continue,
            attached => return attached,
        }
    }
    Err(io::ErrorKind::ResourceBusy.into())
}

/// The index of the device of a link that [`attach`] has made. `None` if the device is gone.
pub fn device_of(link: BorrowedFd<'_>) -> io::Result<Option<u32>> {
    // The beginning of struct bpf_link_info: type, id, prog_id, padding, ifindex, attach_type.
    let device = info(link)?[4];
    Ok((device != 0).then_some(device))
}
