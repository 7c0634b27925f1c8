//! Captures and restores protection keys. See pkeys(7). The rights of each thread travel with its registers.

use crate::error::{During, RestoreError};
use crate::obstacle::{self, obstacle};
use crate::tracee::Tracee;
use dunlin_proto::control::Obstacle;
use dunlin_proto::ids::Pid;
use dunlin_sys::foothold::Foothold;
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::procfs::maps::{self, KEY, Mapping, VmFlags};
use dunlin_sys::ptrace::Stopped;
use dunlin_sys::script::{Answers, Call, Script};
use dunlin_sys::{PAGE, nr};
use serde::{Deserialize, Serialize};
use std::io;

/// The arguments of pkey_mprotect(2).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyedRange([u64; 4]);

/// Asks a process which keys it has. pkey_mprotect(2) checks the key before it finds that nothing is mapped.
pub struct KeyQuestions(Vec<Call>);

impl KeyQuestions {
    /// Adds a call for each key to a script.
    pub fn ask(script: &mut Script<'_>) -> KeyQuestions {
        const NOWHERE: u64 = 0x7fff_ffff_f000;
        let ask = |key: u32| script.attempt("pkey_mprotect", nr::PKEY_MPROTECT, &[NOWHERE, PAGE, 0, key.into()]);
        KeyQuestions((1..u16::BITS).map(ask).collect())
    }

    /// The allocated keys, as bits.
    pub fn read(&self, answers: &Answers<'_>) -> u16 {
        const ENOMEM: i64 = -12;
        (1..)
            .zip(&self.0)
            .filter(|(_, call)| answers.of(**call) == ENOMEM)
            .map(|(key, _)| 1 << key)
            .sum()
    }
}

fn any_key(flags: &VmFlags) -> Option<u8> {
    flags.iter().find(|flag| flag[0] == KEY).map(|flag| flag[1])
}

/// The key of a mapping that can be read or written. The kernel itself uses one for execute-only code.
pub(crate) fn key_of(mapping: &Mapping, flags: &VmFlags) -> Option<u8> {
    any_key(flags).filter(|_| mapping.read || mapping.write)
}

/// The ranges of a frozen process with these keys. Only smaps shows a new key, so `known` counts only without any.
pub fn read(
    pid: Pid,
    dir: &ProcDir,
    keys: u16,
    known: &[(Mapping, VmFlags)],
    obstacles: &mut Vec<Obstacle>,
) -> io::Result<Vec<KeyedRange>> {
    let (now, mut found) = (
        (keys != 0)
            .then(|| maps::parse_with_flags(&dir.bytes("smaps")?).map_err(io::Error::from))
            .transpose()?,
        Vec::new(),
    );
    for (mapping, flags) in now.as_deref().unwrap_or(known) {
        if let Some(key) = any_key(flags).filter(|key| keys >> key & 1 == 1) {
            found.push(KeyedRange([
                mapping.start,
                mapping.length(),
                mapping.protection().into(),
                key.into(),
            ]));
        } else if key_of(mapping, flags).is_some() {
            let why = "it is guarded by a protection key that was freed";
            obstacles.push(obstacle::mapping(
                pid,
                (mapping.start, mapping.end),
                &mapping.name,
                why,
                "keep the process on this node",
            ));
        }
    }
    Ok(found)
}

/// Gives a blank these keys, before the kernel takes one. It gives out the lowest that is free.
pub fn allocate(pid: Pid, thread: &Stopped, foothold: &Foothold, keys: u16) -> Result<(), RestoreError> {
    let Some(highest) = keys.checked_ilog2() else {
        return Ok(());
    };
    let mut script = Script::new(&foothold.arena);
    for _ in 0..highest {
        script.attempt("pkey_alloc", nr::PKEY_ALLOC, &[0, 0]);
    }
    for key in (1..highest).filter(|key| keys >> key & 1 == 0) {
        script.attempt("pkey_free", nr::PKEY_FREE, &[key.into()]);
    }
    let questions = KeyQuestions::ask(&mut script);
    if questions.read(&script.run(thread).during(pid, "taking protection keys")?) == keys {
        return Ok(());
    }
    let (why, hint) = (
        "the destination does not give them out",
        "move it to a node whose CPU has them (pku)",
    );
    Err(RestoreError::Obstacles(vec![obstacle(
        pid,
        "cpu",
        "protection keys",
        why,
        hint,
    )]))
}

/// Gives each range its key.
pub fn apply(tracee: &Tracee, ranges: &[KeyedRange]) -> Result<(), RestoreError> {
    const AT_ONCE: usize = 256;
    ranges.chunks(AT_ONCE).try_for_each(|some| {
        let mut script = Script::new(&tracee.foothold.arena);
        for range in some {
            script.call("pkey_mprotect", nr::PKEY_MPROTECT, &range.0);
        }
        tracee.run(tracee.host, script, "setting protection keys")
    })
}
