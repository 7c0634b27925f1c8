use super::*;
use std::fs::File;
use std::io::{Read, Write};
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::path::PathBuf;
use std::sync::Arc;

const KEY: Key = Key([7; 32]);

fn scratch(name: &str) -> PathBuf {
    std::env::temp_dir().join(format!("dunlin-archive-{name}-{}", std::process::id()))
}

fn file_with(name: &str, bytes: &[u8]) -> File {
    let path = scratch(name);
    let mut file = File::create_new(&path).unwrap();
    std::fs::remove_file(path).unwrap();
    file.write_all(bytes).unwrap();
    file
}

/// The bytes of a file with the block `secret`.
fn sample(name: &str) -> (Vec<u8>, Block) {
    let file = file_with(name, b"");
    let writer = Writer::new(file.try_clone().unwrap(), &KEY).unwrap();
    let block = writer.add(b"secret").unwrap();
    let mut bytes = vec![0; writer.finish(b"root").unwrap() as usize];
    file.read_exact_at(&mut bytes, 0).unwrap();
    (bytes, block)
}

fn read_all(name: &str, bytes: &[u8], block: Block) -> Result<[Vec<u8>; 2], ReadError> {
    let (reader, root) = Reader::open(file_with(name, bytes), &KEY)?;
    Ok([root, reader.read(block)?])
}

#[test]
fn a_file_shows_nothing_of_its_content_without_its_key() {
    let (bytes, block) = sample("plain");
    assert_eq!(read_all("plain", &bytes, block).unwrap(), [&b"root"[..], b"secret"]);
    assert!(!bytes.windows(6).any(|part| part == b"secret"));
    let foreign = Reader::open(file_with("plain", &bytes), &Key([8; 32]));
    assert!(matches!(foreign, Err(ReadError::Unsealed)));
}

#[test]
fn each_changed_bit_and_each_cut_is_noticed() {
    let (bytes, block) = sample("changed");
    for bit in 0..8 * bytes.len() {
        let mut changed = bytes.clone();
        changed[bit / 8] ^= 1 << (bit % 8);
        assert!(read_all("changed", &changed, block).is_err(), "bit {bit}");
    }
    for length in 0..bytes.len() {
        assert!(read_all("changed", &bytes[..length], block).is_err(), "{length} bytes");
    }
}

#[test]
fn a_later_format_and_another_kind_of_file_are_named() {
    let (mut bytes, block) = sample("later");
    bytes[MAGIC.len()] = 2;
    assert!(matches!(read_all("later", &bytes, block), Err(ReadError::Newer(2))));
    assert!(matches!(read_all("later", &[b'#'; 99], block), Err(ReadError::Foreign)));
}

#[test]
fn a_stream_may_be_longer_than_a_block() {
    let file = file_with("stream", b"");
    let writer = Writer::new(file.try_clone().unwrap(), &KEY).unwrap();
    let content = Vec::from_iter((0..3_000_001_u32).map(|index| (index % 251) as u8));
    let mut stream = StreamWriter::new(&writer);
    stream.write_all(&content).unwrap();
    let blocks = stream.finish().unwrap();
    writer.finish(b"").unwrap();
    let (reader, mut read) = (Arc::new(Reader::open(file, &KEY).unwrap().0), Vec::new());
    StreamReader::new(&reader, &blocks).read_to_end(&mut read).unwrap();
    assert!(blocks.len() == 3 && read == content);
}

#[test]
fn a_key_is_made_once_and_only_root_reads_it() {
    let path = scratch("key");
    let key = Key::read_or_make(&path).unwrap();
    assert_eq!(Key::read_or_make(&path).unwrap().0, key.0);
    assert_eq!(path.metadata().unwrap().permissions().mode() & 0o777, 0o600);
    std::fs::remove_file(path).unwrap();
}

#[test]
fn an_envelope_opens_only_whole_and_with_its_passphrase() {
    let bytes = envelope::seal(b"secret", "right").unwrap();
    let read = |bytes: &[u8]| envelope::Envelope::read(&mut &*bytes);
    assert_eq!(read(&bytes).unwrap().open("right").unwrap(), b"secret");
    assert_eq!(read(&bytes).unwrap().open("wrong"), None);
    assert!((0..bytes.len()).all(|length| read(&bytes[..length]).is_err()));
}
