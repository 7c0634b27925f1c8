//! Reads fields of open files that no system call shows (bpf/fields.bpf.c).
//!
//! The answer is `None` on a kernel without BTF, with other types, or under `lockdown=confidentiality`. The programs believe
//! that a file is of their kind, so that is checked first.

use super::{Instruction, call, load};
use aya_obj::Object;
use aya_obj::btf::Btf;
use rustix::net::{AddressFamily, sockopt};
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd, OwnedFd};
use std::sync::LazyLock;

static OBJECT: &[u8] = super::object!("/fields.bpf.o");
static READERS: LazyLock<io::Result<Readers>> = LazyLock::new(Readers::load);

struct Readers {
    next_watch: OwnedFd,
    multicast_device: OwnedFd,
}

impl Readers {
    fn load() -> io::Result<Readers> {
        const RAW_TRACEPOINT: u32 = 17;
        let mut object = Object::parse(OBJECT).map_err(io::Error::other)?;
        let kernel = Btf::from_sys_fs().map_err(io::Error::other)?;
        object.relocate_btf(&kernel).map_err(io::Error::other)?;
        let program = |name: &str| {
            let function = &object.functions[&object.programs[name].function_key()];
            let all: Vec<Instruction> = function.instructions.iter().map(Instruction::from).collect();
            load(name, RAW_TRACEPOINT, 0, &all)
        };
        Ok(Readers {
            next_watch: program("next_watch")?,
            multicast_device: program("multicast_device")?,
        })
    }
}

/// Loads the programs, which the first reading would do otherwise. That parses all types of the kernel.
pub fn prepare() {
    LazyLock::force(&READERS);
}

/// The number that an inotify instance has given out last, or 0. That watch may be removed.
pub fn last_watch_number(instance: BorrowedFd<'_>) -> Option<i32> {
    let link = std::fs::read_link(format!("/proc/thread-self/fd/{}", instance.as_raw_fd())).ok()?;
    if link.as_os_str() != "anon_inode:inotify" {
        return None;
    }
    let next = run(&READERS.as_ref().ok()?.next_watch, instance)?;
    next.saturating_sub(1).try_into().ok()
}

/// The index of the device in a socket's IP_MULTICAST_IF, or 0.
pub(crate) fn multicast_device(socket: BorrowedFd<'_>) -> Option<u32> {
    match sockopt::socket_domain(socket).ok()? {
        AddressFamily::INET | AddressFamily::INET6 => run(&READERS.as_ref().ok()?.multicast_device, socket),
        _ => None,
    }
}

/// Runs a program in the calling thread.
fn run(program: &OwnedFd, file: BorrowedFd<'_>) -> Option<u32> {
    const TEST_RUN: u32 = 10;
    let argument = file.as_raw_fd() as u64;
    // The first word has the program and its result. The last two are the size and the address of its arguments.
    let mut attr = [program.as_raw_fd() as u64, 0, 0, 0, 0, 8, &raw const argument as u64];
    // SAFETY: the kernel reads the eight bytes of `argument`, and writes only the result.
    unsafe { call(TEST_RUN, &mut attr) }.ok()?;
    Some((attr[0] >> 32) as u32)
}
