//! What ps(1) shows of a surrogate. A *title* is a name, which a NUL and a command line may follow.

use crate::procfs::ProcDir;
use crate::ptrace::Stopped;
use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::FileExt;

const MAX_NAME: usize = 15;
const MAX_LINE: usize = 2048;
/// The places in a [`block`], after the argument vector.
const ENVIRONMENT_AT: u64 = 16;
const NAME_AT: usize = 32;
const LINE_AT: usize = 48;

/// The title of a process.
pub fn of(dir: &ProcDir) -> io::Result<Vec<u8>> {
    let mut title = [dir.bytes("comm")?.trim_ascii_end(), &[0]].concat();
    // The name will do if the line cannot be read.
    let _ = File::open(dir.path("cmdline")).and_then(|file| file.take(MAX_LINE as u64).read_to_end(&mut title));
    Ok(title)
}

/// The title without its command line.
pub fn name(title: &[u8]) -> &[u8] {
    title[..title.len().min(MAX_NAME)]
        .split(|byte| *byte == 0)
        .next()
        .unwrap_or_default()
}

/// Without the last NUL.
fn line(title: &[u8]) -> &[u8] {
    let line = title
        .splitn(2, |byte| *byte == 0)
        .nth(1)
        .filter(|it| !it.is_empty())
        .unwrap_or(name(title));
    let line = &line[..line.len().min(MAX_LINE)];
    line.strip_suffix(&[0]).unwrap_or(line)
}

/// The size of the [`block`]. It is at most 64 for a mere name.
pub fn room(title: &[u8]) -> u64 {
    (LINE_AT + line(title).len() + 1).next_multiple_of(16) as u64
}

/// The bytes to put at `place`, and the addresses of an empty path, the arguments and the environment in them.
/// The only argument has the length of the command line, and the only variable is the name.
pub fn block(title: &[u8], place: u64) -> (Vec<u8>, [u64; 3]) {
    let mut bytes = [place + LINE_AT as u64, 0, place + NAME_AT as u64, 0]
        .map(u64::to_le_bytes)
        .concat();
    bytes.extend(name(title));
    bytes.resize(LINE_AT, 0);
    bytes.extend(line(title).iter().map(|byte| b' '.max(*byte)).chain([0]));
    (bytes, [place + 8, place, place + ENVIRONMENT_AT])
}

/// Completes the title of a surrogate that has just been executed with its [`block`]. The program takes its name from `argv[0]`.
pub fn complete(thread: &Stopped, title: &[u8]) -> io::Result<()> {
    if line(title) == name(title) {
        return Ok(());
    }
    let memory = File::options()
        .read(true)
        .write(true)
        .open(ProcDir::process(thread.tid()).path("mem"))?;
    let (vector, mut pointers) = (thread.registers().map_err(io::Error::other)?.rsp + 8, [[0; 8]; 3]);
    memory.read_exact_at(pointers.as_flattened_mut(), vector)?;
    let [argument, _, variable] = pointers;
    memory.write_all_at(&variable, vector)?;
    memory.write_all_at(line(title), u64::from_le_bytes(argument))
}
