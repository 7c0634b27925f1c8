//! Registers the memory of a blank with a userfaultfd, so that missing pages are fetched when the program touches them.

use super::FIRST_FD;
use dunlin_process::descriptors::Kit;
use dunlin_process::error::{During, RestoreError};
use dunlin_process::space::{Mapping, MappingKind};
use dunlin_process::tracee::install::Wanted;
use dunlin_proto::ids::{Pid, SegmentId};
use dunlin_sys::foothold::{Foothold, take_descriptor};
use dunlin_sys::nr;
use dunlin_sys::ptrace::Stopped;
use dunlin_sys::script::Script;
use dunlin_sys::uffd::{Features, Uffd, Watch};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

const USERFAULTFD_IOC_NEW: u64 = 0xaa00;

/// The address ranges of private memory whose pages are fetched on demand.
pub fn demanded(mappings: &[Mapping]) -> Vec<(u64, u64)> {
    joined(mappings, |kind| kind == MappingKind::Anonymous)
}

/// All address ranges whose pages are fetched on demand. They are registered with the userfaultfd.
pub fn registered(mappings: &[Mapping]) -> Vec<(u64, u64)> {
    joined(mappings, |kind| {
        matches!(kind, MappingKind::Anonymous | MappingKind::LargeSharedMemory { .. })
    })
}

fn joined(mappings: &[Mapping], is_wanted: impl Fn(MappingKind) -> bool) -> Vec<(u64, u64)> {
    let mut ranges: Vec<(u64, u64)> = Vec::new();
    for m in mappings.iter().filter(|m| is_wanted(m.kind)) {
        match ranges.last_mut() {
            Some(last) if last.1 == m.start => last.1 = m.end,
            _ => ranges.push((m.start, m.end)),
        }
    }
    ranges
}

/// Makes a userfaultfd in the blank, takes it out, and registers the anonymous memory with it.
pub fn demand(
    pid: Pid,
    thread: &Stopped,
    foothold: &Foothold,
    mappings: &[Mapping],
    kit: &Kit<'_>,
) -> Result<Uffd, RestoreError> {
    let uffd = userfaultfd(pid, thread, foothold, kit)?;
    uffd.negotiate(Features::CHANGES)
        .during(pid, "negotiating userfaultfd features")?;
    for (start, end) in registered(mappings) {
        uffd.register(start, end - start, Watch::MISSING)
            .during(pid, "registering its memory")?;
    }
    Ok(uffd)
}

/// Makes a userfaultfd for each segment that the blank has mapped. Nothing is registered yet.
pub fn userfaultfds(
    pid: Pid,
    thread: &Stopped,
    foothold: &Foothold,
    mappings: &[Mapping],
    kit: &Kit<'_>,
) -> Result<BTreeMap<SegmentId, Uffd>, RestoreError> {
    let segments: BTreeSet<SegmentId> = mappings.iter().filter_map(|m| m.kind.segment()).collect();
    let make = |segment| Ok((segment, userfaultfd(pid, thread, foothold, kit)?));
    segments.into_iter().map(make).collect()
}

/// Makes a userfaultfd in a blank without other descriptors, and takes it out.
fn userfaultfd(pid: Pid, thread: &Stopped, foothold: &Foothold, kit: &Kit<'_>) -> Result<Uffd, RestoreError> {
    const O_CLOEXEC_NONBLOCK: u64 = 0o2_004_000;
    let mut script = Script::new(&foothold.arena);
    let device = std::fs::OpenOptions::new()
        .read(true)
        .write(true)
        .open("/dev/userfaultfd");
    let made = match device {
        Ok(device) => {
            let wanted = Wanted {
                fd: Arc::new(device.into()),
                number: FIRST_FD,
                close_on_exec: true,
            };
            kit.install_by(pid, thread, foothold.syscall_at, vec![wanted])?;
            script.call(
                "ioctl",
                nr::IOCTL,
                &[FIRST_FD as u64, USERFAULTFD_IOC_NEW, O_CLOEXEC_NONBLOCK],
            )
        }
        Err(_) => script.call("userfaultfd", nr::USERFAULTFD, &[O_CLOEXEC_NONBLOCK]),
    };
    let answers = script.run(thread).during(pid, "making a userfaultfd")?;
    let fd = take_descriptor(thread.tid(), answers.of(made) as i32).during(pid, "taking its userfaultfd")?;
    let mut script = Script::new(&foothold.arena);
    // The userfaultfd has the lowest free number. That is 0, because a blank has no other descriptors yet.
    script.call("close_range", nr::CLOSE_RANGE, &[0, u64::from(u32::MAX), 0]);
    script.run(thread).during(pid, "closing descriptors")?;
    Uffd::from_fd(fd).during(pid, "using its userfaultfd")
}
