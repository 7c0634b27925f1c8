//! The file of a checkpoint or of an export, which may come from a failing disk or a backup.

use dunlin_archive::envelope::{Envelope, seal};
use dunlin_archive::{Key, Reader, Writer};
use std::fs::File;
use std::os::unix::fs::FileExt;

const KEY: Key = Key([7; 32]);
const ROOT: &[u8] = b"the root";

fn file_with(bytes: &[u8]) -> File {
    let made = rustix::fs::memfd_create("checkpoint", rustix::fs::MemfdFlags::CLOEXEC);
    let file = File::from(made.expect("a file in memory"));
    file.write_all_at(bytes, 0).expect("memory for the input");
    file
}

/// Without the key, no change gives another root.
pub fn run(input: &[u8]) {
    // To open it would take a tenth of a second, on purpose.
    let _ = Envelope::read(&mut &input[..]);
    if let Ok((_, root)) = Reader::open(file_with(input), &KEY) {
        assert_eq!(root, ROOT);
    }
}

pub fn examples() -> Vec<Vec<u8>> {
    let file = file_with(b"");
    let writer = Writer::new(file.try_clone().expect("a descriptor"), &KEY).expect("a header");
    let mut bytes = vec![0; writer.finish(ROOT).expect("a root") as usize];
    file.read_exact_at(&mut bytes, 0).expect("what was written");
    vec![bytes, seal(ROOT, "a phrase").expect("an envelope")]
}
