use super::*;
use std::fs::{self, File};
use std::os::fd::AsFd;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::PathBuf;

static ROOT: Rights = Rights {
    user: 0,
    group: 0,
    groups: Vec::new(),
    capabilities: u64::MAX,
};
static NOBODY: Rights = Rights {
    user: 65534,
    group: 65534,
    groups: Vec::new(),
    capabilities: 0,
};

type Opened = Result<OwnedFd, FileError>;
const READ: (OFlags, Use) = (OFlags::RDONLY, Use::Content);

/// A directory with a file that only root may read.
struct Ground(PathBuf);

impl Ground {
    fn new(name: &str) -> Ground {
        let path = std::env::temp_dir().canonicalize().unwrap();
        let path = path.join(format!("dunlin-open-{name}-{}", std::process::id()));
        fs::create_dir_all(&path).unwrap();
        fs::write(path.join("file"), "secret").unwrap();
        fs::set_permissions(path.join("file"), fs::Permissions::from_mode(0o600)).unwrap();
        Ground(path)
    }

    fn described(&self, shared: &[PathBuf]) -> FileRef {
        let file = File::open(self.0.join("file")).unwrap();
        let root = File::open("/").unwrap();
        NestFiles::new(root.as_fd(), shared).describe(&proc_fd(&file)).unwrap()
    }

    fn open(file: &FileRef, shared: &[PathBuf], (flags, wanted): (OFlags, Use), rights: &Rights) -> Opened {
        let root = File::open("/").unwrap();
        NestFiles::new(root.as_fd(), shared).open(file, flags, wanted, rights)
    }
}

impl Drop for Ground {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.0);
    }
}

#[test]
fn only_the_same_file_is_opened_with_roots_rights() {
    let ground = Ground::new("same");
    let shared = [ground.0.clone()];
    let (known, unknown) = (ground.described(&shared), ground.described(&[]));
    let open = |file: &FileRef, rights| Ground::open(file, &shared, READ, rights);
    assert!(open(&known, &NOBODY).is_ok());
    assert!(matches!(open(&unknown, &NOBODY), Err(FileError::Forbidden(65534))));
    assert!(open(&unknown, &ROOT).is_ok());
    // Replace the file by another one with the same name, size and time.
    let (file, other) = (ground.0.join("file"), ground.0.join("other"));
    let times = fs::metadata(&file).unwrap().modified().unwrap();
    fs::write(&other, "SECRET").unwrap();
    fs::set_permissions(&other, fs::Permissions::from_mode(0o600)).unwrap();
    File::open(&other).unwrap().set_modified(times).unwrap();
    fs::rename(&other, &file).unwrap();
    assert!(matches!(open(&known, &NOBODY), Err(FileError::Forbidden(65534))));
}

#[test]
fn a_file_open_for_writing_must_be_shared() {
    let ground = Ground::new("written");
    let shared = [ground.0.clone()];
    let open = |file: &FileRef| Ground::open(file, &shared, (OFlags::RDWR, Use::Identity), &ROOT);
    assert!(open(&ground.described(&shared)).is_ok());
    assert!(matches!(open(&ground.described(&[])), Err(FileError::NotShared)));
}

#[test]
fn planted_links_and_pipes_are_refused_at_once() {
    let ground = Ground::new("planted");
    let described = ground.described(&[]);
    let open = || Ground::open(&described, &[], READ, &ROOT);
    let file = ground.0.join("file");
    fs::rename(&file, ground.0.join("moved")).unwrap();
    assert!(matches!(open(), Err(FileError::Open(_))));
    symlink("moved", &file).unwrap();
    assert!(matches!(open(), Err(FileError::Differs(_))));
    fs::remove_file(&file).unwrap();
    rustix::fs::mknodat(rustix::fs::CWD, &file, rustix::fs::FileType::Fifo, 0o666.into(), 0).unwrap();
    assert!(matches!(open(), Err(FileError::Differs("its type"))));
}
