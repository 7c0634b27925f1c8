//! Installs descriptors that were opened with O_PATH.
//!
//! The kernel refuses to install such a descriptor in another process by SECCOMP_IOCTL_NOTIF_ADDFD. If the process
//! opened the path itself, somebody could redirect it to another file. So the daemon opens the path, and the blank
//! receives the descriptor through a socket (SCM_RIGHTS).

use crate::restore::Blank;
use dunlin_process::descriptors::file::{Named, missing};
use dunlin_process::descriptors::{DescriptionKind, Files, Kit};
use dunlin_process::error::{During, RestoreError};
use dunlin_process::tracee::install::Wanted;
use dunlin_sys::fdpass;
use dunlin_sys::nr;
use dunlin_sys::script::Script;
use rustix::fs::OFlags;
use rustix::net::{AddressFamily, SocketFlags, SocketType, socketpair};
use std::os::fd::AsFd;
use std::sync::Arc;

const MSG_CMSG_CLOEXEC: u64 = 0x4000_0000;
/// The size of `struct cmsghdr`. The descriptor's number follows it.
const HEADER: usize = 16;

/// Opens one description and installs it under all its numbers.
pub(crate) fn install_path(blank: &Blank, files: &Files, index: usize, kit: &Kit<'_>) -> Result<(), RestoreError> {
    let description = &files.descriptions[index];
    let DescriptionKind::Named(Named { file, .. }) = &description.kind else {
        return Ok(());
    };
    let pid = blank.tracee.pid;
    let flags = OFlags::from_bits_retain(description.flags);
    let opened = kit.files.path(file, flags, &blank.image.traits.rights());
    let opened = opened.map_err(|error| RestoreError::Obstacles(vec![missing(pid, file, &error)]))?;
    let kind = SocketType::SEQPACKET;
    let (here, there) =
        socketpair(AddressFamily::UNIX, kind, SocketFlags::CLOEXEC, None).during(pid, "making a socket pair")?;
    fdpass::send(&here, b"", &[opened.as_fd()], None, false).during(pid, "handing over a path")?;
    let above = files.table.iter().map(|d| d.number + 1).max().unwrap_or(0);
    let wanted = Wanted {
        fd: Arc::new(there),
        number: above,
        close_on_exec: true,
    };
    kit.install(&blank.tracee, vec![wanted])?;

    let mut script = Script::new(&blank.tracee.foothold.arena);
    let body = script.space(16);
    let body = script.bytes(&[body.address.to_le_bytes(), 16u64.to_le_bytes()].concat());
    let control = script.bytes(&[0; HEADER + 8]);
    // A `struct msghdr` without a name, with one buffer and the control data.
    let message = [0, 0, body.address, 1, control.address, HEADER as u64 + 8, 0];
    let message = script.bytes(&message.map(u64::to_le_bytes).concat());
    let above = above as u64;
    script.call("recvmsg", nr::RECVMSG, &[above, message.address, MSG_CMSG_CLOEXEC]);
    let answers = script.run(&blank.tracee.leader).during(pid, "receiving a path")?;
    let control = answers.bytes(control);
    let number = control[HEADER..]
        .first_chunk::<4>()
        .map(|number| i32::from_le_bytes(*number));
    let received = number.unwrap_or(-1) as u64;

    let mut script = Script::new(&blank.tracee.foothold.arena);
    let close_on_exec = u64::from(OFlags::CLOEXEC.bits());
    // Move it to the number of the socket first, because the number that it was received under may be needed by another
    // descriptor.
    script.call("dup3", nr::DUP3, &[received, above, close_on_exec]);
    script.call("close", nr::CLOSE, &[received]);
    for descriptor in files.table.iter().filter(|d| d.description as usize == index) {
        let flags = if descriptor.close_on_exec { close_on_exec } else { 0 };
        script.call("dup3", nr::DUP3, &[above, descriptor.number as u64, flags]);
    }
    script.call("close", nr::CLOSE, &[above]);
    blank.tracee.run(blank.tracee.host, script, "installing a path")
}
