//! Tells whether a process runs code that an upgrade has replaced, so that its owner can restart it.

use super::NestProc;
use dunlin_proto::control::ProcessRow;
use dunlin_sys::procfs::maps::{self, Mapping};
use dunlin_sys::stall::{Subject, Task};
use rustix::fs::{Mode, OFlags};
use rustix::mm::ProtFlags;
use std::fs::File;
use std::io::{self, Read};
use std::time::Duration;

const READ_MAPS: Task = Task::per_call("replaced code", Duration::from_millis(300));
/// Only the first mappings of a larger list are looked at.
const MAX_MAPS_BYTES: u64 = 1 << 20;
/// Programs themselves make and delete code there, as compilers at run time do.
const TEMPORARY: [&[u8]; 6] = [b"/memfd:", b"/SYSV", b"/dev/", b"/run/", b"/tmp/", b"/var/tmp/"];

fn is_replaced_code(mapping: &Mapping) -> bool {
    mapping.name.ends_with(b" (deleted)")
        && mapping.protection() & ProtFlags::EXEC.bits() != 0
        && !mapping.shared
        && !TEMPORARY.iter().any(|place| mapping.name.starts_with(place))
}

/// Sets [`ProcessRow::has_replaced_code`]. A process that does not answer has none.
pub(super) fn fill_in(proc: &NestProc, rows: &mut [ProcessRow]) -> io::Result<()> {
    let directory = proc.0.try_clone()?;
    let look = move |pid| -> io::Result<bool> {
        let opened = rustix::fs::openat(&directory, format!("{pid}/maps"), OFlags::CLOEXEC, Mode::empty())?;
        let mut text = Vec::new();
        File::from(opened).take(MAX_MAPS_BYTES).read_to_end(&mut text)?;
        text.truncate(text.iter().rposition(|byte| *byte == b'\n').map_or(0, |end| end + 1));
        Ok(maps::parse(&text)?.iter().any(is_replaced_code))
    };
    let subject = |row: &ProcessRow| Subject::OfUser(row.uid.unwrap_or(0), row.pid.0 as u64);
    let found = READ_MAPS.each(Vec::from_iter(rows.iter().map(|row| (subject(row), row.pid))), look);
    for (row, found) in rows.iter_mut().zip(found) {
        row.has_replaced_code = matches!(found, Ok(Ok(true)));
    }
    Ok(())
}
