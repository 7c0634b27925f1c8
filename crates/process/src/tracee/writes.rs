//! Lets a thread continue a blocking write that our stop has cut short.
//!
//! If a thread is stopped while write(2) or send(2) waits for room, the call returns the number of bytes written so
//! far. SIGSTOP has the same effect, but here the program was sent no signal, and some programs then lose the rest,
//! such as unbuffered CPython. So the thread is sent to the [`continuation`], where it writes the rest when it runs again.
//!
//! recv(2) and recvmsg(2) with MSG_WAITALL go on in the same way.
//!
//! Only the thread's registers change, in one step, and nobody else writes for it. So no byte is doubled if the daemon
//! dies. The process gets the continuation's page at its first cut write, and keeps it.

#[cfg(test)]
mod tests;

use super::borrowed::Borrowed;
use super::restart;
use crate::error::CaptureError;
use dunlin_sys::continuation::Wait;
use dunlin_sys::foothold::{Foothold, syscall_instruction, take_descriptor};
use dunlin_sys::procfs::{ProcDir, maps};
use dunlin_sys::ptrace::{Registers, Stopped};
use dunlin_sys::refuge::{Others, Refuge};
use dunlin_sys::script::{Held, Script};
use dunlin_sys::{PAGE, nr};
use dunlin_sys::{continuation, socket, vmcopy};
use rustix::fs::{FileType, OFlags, fcntl_getfl, fstat};
use rustix::net::AddressFamily;
use rustix::net::sockopt::{Timeout, socket_domain, socket_timeout};
use std::fs::File;
use std::io::{self, IsTerminal};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::FileExt;

const MSG_CTRUNC: u64 = 8;
const MSG_DONTWAIT: u64 = 0x40;
/// The flag of recv(2) that waits for a full buffer.
pub const MSG_WAITALL: u64 = 0x100;
/// The flag of recv(2) that leaves the bytes in the queue.
pub const MSG_PEEK: u64 = 2;
/// With MSG_OOB and MSG_ERRQUEUE, a call does not wait.
const OTHER_QUEUES: u64 = 0x2001;
const MSG_ZEROCOPY: u64 = 0x400_0000;
const PROT_READ_EXEC: u64 = 5;
const MAP_PRIVATE_ANONYMOUS: u64 = 0x22;
const MADV_POPULATE_READ: u64 = 22;
const EINTR: i64 = -4;
const IOV_MAX: u64 = 1024;
const SYSCALL: [u8; 2] = [0x0f, 0x05];
/// The most bytes that the kernel writes by one call.
const MAX_WRITE_BYTES: u64 = 0x7fff_f000;

/// Makes a system call in the process. The answer is its result, or the negative errno.
pub type Call<'a> = &'a mut dyn FnMut(i64, [u64; 6]) -> Result<i64, CaptureError>;

/// Has a stopped thread continue its write, if the stop has cut one short. After an error, the program gets the number
/// of bytes that were written.
pub fn continue_cut(thread: &mut Borrowed, host: i32, memory: &File) -> Result<(), CaptureError> {
    let (cut, mut at) = (*thread.own(), None);
    let resumed = resuming(&cut, host, memory, &mut |number, arguments| {
        let at = match at {
            Some(at) => at,
            None => *at.insert(ready_for_calls(thread, host)?),
        };
        Ok(thread.inject(at, number, arguments)?)
    })?;
    if resumed.is_some() || at.is_some() {
        thread.own_mut().registers = resumed.unwrap_or(cut.registers);
        thread.give_back()?;
    }
    Ok(())
}

/// Like [`continue_cut`], for a thread whose signals are blocked, and whose state the foothold's arena holds.
pub fn continue_held(thread: &mut Borrowed, host: i32, foothold: &Foothold, memory: &File) -> Result<(), CaptureError> {
    let resumed = resuming(thread.own(), host, memory, &mut |number, arguments| {
        let mut script = Script::new(&foothold.arena);
        let call = script.attempt("a call for the continuation", number, &arguments);
        Ok(script.run(thread)?.of(call))
    })?;
    if let Some(resumed) = resumed {
        thread.own_mut().registers = resumed;
        // If this daemon dies before the thread is parked, the thread runs on with the registers that it has.
        thread.set_registers(&resumed)?;
    }
    Ok(())
}

/// The registers with which a stopped thread continues its write. `None` if none was cut short, or if it must stay short.
pub fn resuming(thread: &Held, host: i32, memory: &File, call: Call<'_>) -> Result<Option<Registers>, CaptureError> {
    let cut = &thread.registers;
    // With SO_SNDTIMEO, a stop ends a call that has written nothing with EINTR.
    if cut.rax as i64 == EINTR && (cut.orig_rax as i64) >= 0 {
        let page = continuation::page_of_call(cut.rip).filter(|page| is_continuation(memory, *page) == Some(true));
        return Ok(page.map(|page| continuation::resuming(page, &Registers { rax: 0, ..*cut }, Wait::Nothing)));
    }
    if !is_cut(cut, host, memory) {
        return Ok(None);
    }
    let page = match continuation::page_of_call(cut.rip) {
        Some(page) if is_continuation(memory, page) == Some(true) => Some(page),
        _ => find_or_map(thread.tid, memory, call)?,
    };
    let stopped = Stopped::find(thread.tid)?;
    let wait = wait_for(host, cut).ok().filter(|wait| {
        let mut calls = wait.calls(cut.rdi).into_iter();
        calls.all(|(_, number, arguments)| restart::is_allowed(&stopped, number, arguments))
    });
    Ok(page.map(|page| continuation::resuming(page, cut, wait.unwrap_or(Wait::Nothing))))
}

fn wait_for(host: i32, call: &Registers) -> io::Result<Wait> {
    let ours = descriptor_of(host, call)?;
    let receives = matches!(call.orig_rax as i64, nr::RECVFROM | nr::RECVMSG);
    let Ok(family) = socket_domain(&ours) else {
        return Ok(Wait::Room);
    };
    let timeout = if receives { Timeout::Recv } else { Timeout::Send };
    Ok(match socket_timeout(&ours, timeout)? {
        // Every handler ends a call with a timeout.
        Some(_) => Wait::Nothing,
        None if receives => Wait::Input,
        None if family == AddressFamily::UNIX => Wait::RoomOrShutdown,
        None => Wait::Room,
    })
}

/// `host` may name any thread.
fn descriptor_of(host: i32, call: &Registers) -> io::Result<OwnedFd> {
    take_descriptor(ProcDir::process(host).status()?.tgid, call.rdi as i32)
}

/// Whether a stop can cut this call short.
pub(super) fn is_one(number: i64) -> bool {
    [
        nr::WRITE,
        nr::WRITEV,
        nr::SENDFILE,
        nr::SENDTO,
        nr::SENDMSG,
        nr::RECVFROM,
        nr::RECVMSG,
    ]
    .contains(&number)
}

/// Whether a stopped thread is about to return from a write that would have waited for room.
pub(super) fn is_cut(registers: &Registers, host: i32, memory: &File) -> bool {
    is_short(registers, memory) && blocks(host, registers).unwrap_or(false)
}

/// Prepares a thread for injected calls. Returns the address of a `syscall` instruction.
fn ready_for_calls(thread: &mut Borrowed, host: i32) -> Result<u64, CaptureError> {
    let at = syscall_instruction(&ProcDir::process(host))?;
    thread.suspend_filters()?;
    if let Some(refuge) = Refuge::find(host, at)? {
        thread.enter_refuge(&refuge, Others::Run)?;
    }
    thread.block_signals()?;
    Ok(at)
}

/// The address of the process's continuation. `None` if it may not map one. `host` names the thread that the caller traces.
fn find_or_map(host: i32, memory: &File, call: Call<'_>) -> Result<Option<u64>, CaptureError> {
    /// The kernel joins the page with a neighbour of its kind, such as the shim. Longer mappings are the program's.
    const MAX_JOINED_BYTES: u64 = 4 * PAGE;
    let mappings = maps::parse(&ProcDir::process(host).bytes("maps")?).map_err(io::Error::from)?;
    for mapping in mappings.iter().filter(|m| m.execute && !m.write && m.name.is_empty()) {
        let is_small = mapping.length() <= MAX_JOINED_BYTES;
        let end = if is_small { mapping.end } else { mapping.start + PAGE };
        for page in (mapping.start..end).step_by(PAGE as usize) {
            // After a move, the page may still be on another node. Only the process itself can wait for it.
            if is_small && is_continuation(memory, page).is_none() {
                call(nr::MADVISE, [page, PAGE, MADV_POPULATE_READ, 0, 0, 0])?;
            }
            if is_continuation(memory, page) == Some(true) {
                return Ok(Some(page));
            }
        }
    }
    let mapped = call(nr::MMAP, [0, PAGE, PROT_READ_EXEC, MAP_PRIVATE_ANONYMOUS, u64::MAX, 0])?;
    let written = match u64::try_from(mapped) {
        Ok(page) => vmcopy::write(&vmcopy::open_mem_writable(host)?, page, continuation::code()).map(|()| page),
        Err(_) => Err(io::Error::from_raw_os_error(-mapped as i32)),
    };
    let warn = |error: &io::Error| tracing::warn!(host, %error, "a write stays short: no page of code can be mapped");
    Ok(written.inspect_err(warn).ok())
}

/// `None` if the page cannot be read.
fn is_continuation(memory: &File, page: u64) -> Option<bool> {
    let mut code = vec![0; continuation::code().len()];
    memory.read_exact_at(&mut code, page).ok()?;
    Some(code == continuation::code())
}

/// Whether a thread is about to return from a write that has written only a part of its bytes.
fn is_short(registers: &Registers, memory: &File) -> bool {
    let done = registers.rax;
    (1..MAX_WRITE_BYTES).contains(&done)
        && wanted(registers, memory).is_some_and(|wanted| done < wanted)
        && has_returned(registers, memory)
}

/// How many bytes a call was to write. `None` if it is no write that could be continued.
fn wanted(registers: &Registers, memory: &File) -> Option<u64> {
    // The program counts the completions of MSG_ZEROCOPY, one for each call.
    let may_go_on = |flags: u64| flags & (MSG_DONTWAIT | MSG_ZEROCOPY) == 0;
    let awaits_all = |flags: u64| flags & (MSG_WAITALL | MSG_PEEK | MSG_DONTWAIT | OTHER_QUEUES) == MSG_WAITALL;
    match registers.orig_rax as i64 {
        nr::WRITE => Some(registers.rdx),
        nr::SENDTO if may_go_on(registers.r10) => Some(registers.rdx),
        nr::RECVFROM if awaits_all(registers.r10) => Some(registers.rdx),
        nr::RECVMSG if awaits_all(registers.rdx) => {
            let [_, _, vector, count, _, control_bytes, flags] = words(memory, registers.rsi, 7)?[..] else {
                return None;
            };
            // Descriptors, or the credentials of another sender, end such a call without any stop.
            vector_bytes(memory, vector, count).filter(|_| control_bytes == 0 && flags & MSG_CTRUNC == 0)
        }
        nr::SENDFILE => Some(registers.r10),
        nr::WRITEV => vector_bytes(memory, registers.rsi, registers.rdx),
        nr::SENDMSG if may_go_on(registers.rdx) => {
            // In `struct msghdr`, the iovec array and its length follow the name and its length.
            let words = words(memory, registers.rsi.checked_add(16)?, 2)?;
            vector_bytes(memory, words[0], words[1])
        }
        _ => None,
    }
}

/// Whether rax is the result of a call. A thread can also be stopped after the kernel has prepared to restart its call.
/// Then rax is the call's number, and the thread is in front of its `syscall` instruction.
pub(super) fn has_returned(registers: &Registers, memory: &File) -> bool {
    let is_call = |at: u64| {
        let mut code = [0; 2];
        memory.read_exact_at(&mut code, at).is_ok() && code == SYSCALL
    };
    is_call(registers.rip.wrapping_sub(2)) && !(registers.rax == registers.orig_rax && is_call(registers.rip))
}

/// The sum of the lengths in an array of `struct iovec`.
fn vector_bytes(memory: &File, address: u64, count: u64) -> Option<u64> {
    if count > IOV_MAX {
        return None;
    }
    let lengths = words(memory, address, 2 * count as usize)?
        .into_iter()
        .skip(1)
        .step_by(2);
    Some(lengths.fold(0, u64::saturating_add))
}

fn words(memory: &File, address: u64, count: usize) -> Option<Vec<u64>> {
    let mut bytes = vec![0u8; 8 * count];
    memory.read_exact_at(&mut bytes, address).ok()?;
    Some(
        bytes
            .as_chunks::<8>()
            .0
            .iter()
            .map(|word| u64::from_le_bytes(*word))
            .collect(),
    )
}

/// Whether a thread's call would have waited until all bytes are written.
fn blocks(host: i32, call: &Registers) -> io::Result<bool> {
    let ours = descriptor_of(host, call)?;
    let is_stream = match FileType::from_raw_mode(fstat(&ours)?.st_mode) {
        // sendfile(2) returns as soon as a pipe is full.
        FileType::Fifo => call.orig_rax as i64 != nr::SENDFILE,
        FileType::Socket => socket::what(ours.as_fd())?.kind == socket::STREAM,
        FileType::CharacterDevice => ours.is_terminal(),
        _ => false,
    };
    Ok(is_stream && !fcntl_getfl(&ours)?.contains(OFlags::NONBLOCK))
}
