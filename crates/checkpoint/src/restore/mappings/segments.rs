//! Makes and attaches System V shared memory.

use dunlin_process::descriptors::Kit;
use dunlin_process::error::RestoreError;
use dunlin_process::memory::system_v::{attached, memory_of, namespace, open as open_memory};
use dunlin_process::obstacle;
use dunlin_process::space::Mapping;
use dunlin_proto::ids::Pid;
use dunlin_sys::nr;
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::script::Script;
use dunlin_sys::sysv::{self, Segment};
use std::collections::btree_map::Entry;
use std::io;
use std::os::fd::AsFd;

const SHM_EXEC: u64 = 0o100_000;
const PROT_WRITE: u32 = 2;
const PROT_EXEC: u32 = 4;

/// Makes the segments that the processes of the move do not have yet.
pub(super) fn make(pid: Pid, host: i32, mappings: &[Mapping], kit: &mut Kit<'_>) -> Result<(), RestoreError> {
    for (start, end, segment) in attached(mappings) {
        if kit.common.segments.contains_key(&segment.id) {
            continue;
        }
        let made = namespace(&ProcDir::process(host)).and_then(|namespace| {
            sysv::make(namespace.as_fd(), segment)?;
            Ok(namespace)
        });
        match made {
            Ok(namespace) => drop(kit.common.segments.insert(segment.id, namespace)),
            Err(error) => {
                let refused = obstacle::mapping(
                    pid,
                    (start, end),
                    b"System V shared memory",
                    format!("the destination cannot make segment {}: {error}", segment.id),
                    "if it exists there, remove it (ipcrm -m), or try again when its processes have ended",
                );
                return Err(RestoreError::Obstacles(vec![refused]));
            }
        }
    }
    Ok(())
}

/// Attaches a segment in a blank.
pub(super) fn attach(script: &mut Script<'_>, mapping: &Mapping, segment: &Segment) {
    let flags = match mapping.protection & PROT_EXEC {
        0 => 0,
        _ => SHM_EXEC,
    };
    script.call("shmat", nr::SHMAT, &[segment.id as u64, mapping.start, flags]);
    if mapping.protection & PROT_WRITE == 0 {
        let (length, protection) = (mapping.end - mapping.start, u64::from(mapping.protection));
        script.call("mprotect", nr::MPROTECT, &[mapping.start, length, protection]);
    }
}

/// Opens the memory of attached segments, so that it gets its content with that of other shared memory.
pub(super) fn open(host: i32, mappings: &[Mapping], kit: &mut Kit<'_>) -> io::Result<()> {
    for (start, end, segment) in attached(mappings) {
        if let Entry::Vacant(place) = kit.common.shared.entry(memory_of(segment)) {
            place.insert(open_memory(&ProcDir::process(host), start, end)?);
        }
    }
    Ok(())
}
