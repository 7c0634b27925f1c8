//! Reads `--copy`, and finds the program of `--init`.

use super::mounts::mount_point;
use crate::exit::{FAILED, Failed, USAGE};
use crate::text::plain;
use dunlin_images::copied::{FileCopy, Original};
use dunlin_proto::containers::INIT;
use std::fs::{self, File, Metadata};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

/// Each start of the container copies them, and each move sends them.
pub const MAX_BYTES: u64 = 256 << 20;
const MAX_FILES: u64 = 100_000;
/// Where distributions have a static init for containers.
const INITS: [&str; 4] = [
    "/usr/bin/catatonit",
    "/usr/libexec/podman/catatonit",
    "/usr/bin/tini-static",
    "/usr/libexec/docker/docker-init",
];

/// Reads `SOURCE:PATH[:OPTION,…]`.
pub fn parse(word: &str) -> Result<FileCopy, String> {
    let (source, rest) = word.split_once(":/").ok_or("it needs a source and an absolute path")?;
    let (point, options) = rest.split_once(':').unwrap_or((rest, ""));
    let mut copy = FileCopy {
        original: Original::Path(std::path::absolute(source).map_err(|error| error.to_string())?),
        point: mount_point(&format!("/{point}"))?,
        uid: None,
        gid: None,
        mode: None,
    };
    for option in options.split(',').filter(|option| !option.is_empty()) {
        let bad = || format!("{option:?} is none of uid=N, gid=N and mode=OCTAL");
        let number = |text, radix| u32::from_str_radix(text, radix).map(Some).map_err(|_| bad());
        match option.split_once('=').ok_or_else(bad)? {
            ("uid", uid) => copy.uid = number(uid, 10)?,
            ("gid", gid) => copy.gid = number(gid, 10)?,
            ("mode", mode) => copy.mode = number(mode, 8)?,
            _ => return Err(bad()),
        }
    }
    Ok(copy)
}

/// The copy that `--init` needs.
pub fn init() -> Result<FileCopy, Failed> {
    let missing = || {
        Failed::new(
            FAILED,
            "this machine has no init for containers\nhint: apt install catatonit",
        )
    };
    let path = INITS.into_iter().find(|path| Path::new(path).is_file());
    Ok(FileCopy {
        original: Original::Path(path.ok_or_else(missing)?.into()),
        point: INIT.into(),
        uid: None,
        gid: None,
        mode: None,
    })
}

/// Hashes all that the container gets of these copies. Fails if one cannot be read, or if they are too large.
pub fn digest(copies: &[FileCopy]) -> Result<blake3::Hash, Failed> {
    let mut digester = Digester::default();
    // The version of the init is no reason to replace a container.
    for copy in copies.iter().filter(|copy| copy.point != INIT) {
        digester.add_text(format!("{:?}", (&copy.point, copy.uid, copy.gid, copy.mode)));
        match &copy.original {
            Original::Bytes(bytes) => drop(digester.hasher.update(blake3::hash(bytes).as_bytes())),
            Original::Path(path) => {
                let added = fs::metadata(path).and_then(|metadata| digester.add_file(path, &metadata));
                added.map_err(|error| {
                    let message = format!("{} cannot be copied: {error}", plain(&path.to_string_lossy()));
                    Failed::new(
                        USAGE,
                        message + "\nhint: data that is large or changes belongs into a volume",
                    )
                })?;
            }
        }
    }
    Ok(digester.hasher.finalize())
}

#[derive(Default)]
struct Digester {
    hasher: blake3::Hasher,
    bytes: u64,
    files: u64,
}

impl Digester {
    fn add_text(&mut self, text: String) {
        self.hasher.update(text.as_bytes()).update(b"\n");
    }

    fn add_file(&mut self, path: &Path, metadata: &Metadata) -> io::Result<()> {
        self.bytes += metadata.len();
        self.files += 1;
        if self.bytes > MAX_BYTES || self.files > MAX_FILES {
            let why = format!(
                "the copies of a container have at most {} MiB and {MAX_FILES} files",
                MAX_BYTES >> 20
            );
            return Err(io::Error::other(why));
        }
        self.add_text(format!("{:?}", (metadata.mode(), metadata.uid(), metadata.gid())));
        if metadata.is_file() {
            let content = blake3::Hasher::new().update_reader(File::open(path)?)?.finalize();
            self.hasher.update(content.as_bytes());
        } else if metadata.is_symlink() {
            self.add_text(format!("{:?}", fs::read_link(path)?));
        } else if metadata.is_dir() {
            let mut entries = fs::read_dir(path)?.collect::<io::Result<Vec<_>>>()?;
            entries.sort_by_key(fs::DirEntry::file_name);
            for entry in entries {
                self.add_text(format!("{:?}", entry.file_name()));
                self.add_file(&entry.path(), &entry.metadata()?)?;
            }
            self.add_text("end".into());
        } else {
            return Err(io::Error::other(
                "a socket, a named pipe or a device cannot follow a container",
            ));
        }
        Ok(())
    }
}
