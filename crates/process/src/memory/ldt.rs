//! Reads and writes the local descriptor table of a process. See modify_ldt(2).

use dunlin_sys::nr;
use dunlin_sys::ptrace::Stopped;
use dunlin_sys::script::{Arena, Script, ScriptError};

const TABLE_BYTES: usize = 64 << 10;
const WRITE: u64 = 0x11;

/// The entries as the CPU has them, up to the last one in use. The result has at least one.
pub fn read(thread: &Stopped, arena: &Arena) -> Result<Vec<u64>, ScriptError> {
    let mut script = Script::new(arena);
    let table = script.space(TABLE_BYTES);
    script.call("modify_ldt", nr::MODIFY_LDT, &[0, table.address, TABLE_BYTES as u64]);
    let mut all = Vec::from_iter(
        script
            .run(thread)?
            .bytes(table)
            .as_chunks::<8>()
            .0
            .iter()
            .map(|it| u64::from_le_bytes(*it)),
    );
    all.truncate(all.iter().rposition(|it| *it != 0).unwrap_or(0) + 1);
    Ok(all)
}

/// Sets the local descriptor table of a process.
pub fn write(thread: &Stopped, arena: &Arena, entries: &[u64]) -> Result<(), ScriptError> {
    for (number, entry) in (0..)
        .zip(entries)
        .filter(|(number, entry)| *number == 0 || **entry != 0)
    {
        let bits = |first: u32, count: u32| (entry >> first) as u32 & ((1 << count) - 1);
        // A `struct user_desc` has seg_32bit, contents, read_exec_only, limit_in_pages, seg_not_present and useable.
        let flags = bits(54, 1)
            | bits(42, 2) << 1
            | (bits(41, 1) ^ 1) << 3
            | bits(55, 1) << 4
            | (bits(47, 1) ^ 1) << 5
            | bits(52, 1) << 6;
        let (base, limit) = (bits(16, 24) | bits(56, 8) << 24, bits(0, 16) | bits(48, 4) << 16);
        let mut script = Script::new(arena);
        let segment = script.bytes(&[number, base, limit, flags].map(u32::to_le_bytes).concat());
        script.call("modify_ldt", nr::MODIFY_LDT, &[WRITE, segment.address, 16]);
        script.run(thread)?;
    }
    Ok(())
}
