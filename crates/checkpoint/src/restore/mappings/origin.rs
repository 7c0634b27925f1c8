//! Gives a blank what its program has from its first machine: a bridge at the place of the old vDSO, and the record of the
//! CPU's features. See [`origin`].

use super::{MAP_FIXED_NOREPLACE, MAP_PRIVATE, free_numbers};
use dunlin_process::descriptors::Kit;
use dunlin_process::error::{During, RestoreError};
use dunlin_process::machine::origin::{self, FirstMachine};
use dunlin_process::machine::vdso::{self, Vdso};
use dunlin_process::obstacle::obstacle;
use dunlin_process::tracee::install::Wanted;
use dunlin_proto::ids::Pid;
use dunlin_sys::foothold::Foothold;
use dunlin_sys::ptrace::Stopped;
use dunlin_sys::script::Script;
use dunlin_sys::{PAGE, nr};

const PROT_READ_EXEC: u64 = 5;

/// The addresses behind the foothold where the kernel's vDSO waits while a blank is cleared. It stays there if a bridge
/// takes its place. The page for the CPU's features is the last of them.
pub(super) fn aside(foothold: &Foothold) -> (u64, u64) {
    let start = foothold.range().1 + (64 << 10);
    (start, start + 2 * vdso::MAX_BYTES + PAGE)
}

/// The vDSO from which a bridge must lead to this kernel's. `None` if the program knows this kernel's.
pub(super) fn foreign(pid: Pid, origin: &FirstMachine) -> Result<Option<&Vdso>, RestoreError> {
    let Some(known) = &origin.vdso else { return Ok(None) };
    let here = vdso::here().during(pid, "reading the vDSO")?;
    Ok((known.image != here.image || known.data_bytes != here.data_bytes).then_some(known))
}

/// Makes the mappings in a blank that was [cleared](super::clear()).
pub fn map_origin(
    pid: Pid,
    host: i32,
    thread: &Stopped,
    foothold: &Foothold,
    origin: &FirstMachine,
    kit: &Kit<'_>,
) -> Result<(), RestoreError> {
    let (aside, aside_end) = aside(foothold);
    let mut files = Vec::new();
    if let Some(known) = foreign(pid, origin)? {
        let here = vdso::here().during(pid, "reading the vDSO")?;
        let functions = here.functions().unwrap_or_default();
        let target = |name: &str| Some(aside + here.data_bytes + *functions.get(name)? as u64);
        let bridge = known.bridge(target).map_err(|why| {
            let hint = "move it to a node with the kernel on which it was started";
            RestoreError::Obstacles(vec![obstacle(pid, "kernel", "the vDSO", why.to_string(), hint)])
        })?;
        let file = origin::bridge_file(known, &bridge).during(pid, "bridging the vDSO")?;
        files.push((file, known.range(), PROT_READ_EXEC));
    }
    if let Some(seen) = &origin.cpu {
        let file = origin::features_file(seen).during(pid, "recording the CPU's features")?;
        files.push((file, (aside_end - PAGE, aside_end), 0));
    }
    if files.is_empty() {
        return Ok(());
    }
    let first = free_numbers(host).during(pid, "reading descriptors")?;
    let (mut script, mut wanted) = (Script::new(&foothold.arena), Vec::new());
    for (number, (fd, (start, end), protection)) in (first..).zip(files) {
        let how = MAP_PRIVATE | MAP_FIXED_NOREPLACE;
        script.call(
            "mmap",
            nr::MMAP,
            &[start, end - start, protection, how, number as u64, 0],
        );
        wanted.push(Wanted {
            fd: fd.into(),
            number,
            close_on_exec: true,
        });
    }
    script.attempt("close_range", nr::CLOSE_RANGE, &[first as u64, u64::from(u32::MAX), 0]);
    kit.install_by(pid, thread, foothold.syscall_at, wanted)?;
    script
        .run(thread)
        .during(pid, "mapping what it has from its first machine")?;
    Ok(())
}
