//! Packs the files of `--copy` into an image of their own. So they reach other nodes as any image does.

use crate::store::{Store, remove_all};
use crate::stored::Image;
use crate::tools;
use std::fs::{self, DirBuilder, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt, lchown};
use std::path::{Path, PathBuf};
use std::process::Command;

/// What a copy is made from.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Original {
    /// A file or a directory. Only a link at this very path is followed.
    Path(PathBuf),
    /// The content of a file.
    Bytes(Vec<u8>),
}

/// One file or directory that a container gets a copy of.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FileCopy {
    /// What it is made from.
    pub original: Original,
    /// Its path in the container.
    pub point: String,
    /// Its user, in place of the original's.
    pub uid: Option<u32>,
    /// Its group, in place of the original's.
    pub gid: Option<u32>,
    /// Its permissions, in place of the original's.
    pub mode: Option<u32>,
}

impl FileCopy {
    fn stage(&self, place: &Path) -> io::Result<()> {
        match &self.original {
            Original::Path(path) => tools::run(Command::new("cp").args(["-aHT", "--"]).args([path, place]))?,
            Original::Bytes(bytes) => {
                fs::write(place, bytes)?;
                fs::set_permissions(place, Permissions::from_mode(0o444))?;
            }
        }
        lchown(place, self.uid, self.gid)?;
        self.mode
            .map_or(Ok(()), |mode| fs::set_permissions(place, Permissions::from_mode(mode)))
    }
}

impl Store {
    /// Adds an image that has these files, each named by its index. No two calls give the same image, so its one user may remove it.
    pub fn add_copies(&self, copies: &[FileCopy]) -> io::Result<Image> {
        let nonce = format!("{:016x}", dunlin_sys::random());
        // Secrets must not pass through a directory that other users can read.
        let work = self.scratch_path("copies");
        DirBuilder::new().mode(0o700).create(&work)?;
        let add = || {
            let files = work.join("files");
            fs::create_dir(&files)?;
            fs::write(files.join(&nonce), "")?;
            for (index, copy) in copies.iter().enumerate() {
                copy.stage(&files.join(index.to_string()))?;
            }
            let tool =
                |name: &str, words: &str| tools::run(Command::new(name).args(words.split(' ')).current_dir(&work));
            tool("tar", "-C files --numeric-owner -cf layer.tar .")?;
            tool("umoci", "init --layout layout")?;
            tool("umoci", "new --image layout:files")?;
            tool("umoci", "raw add-layer --image layout:files layer.tar")?;
            self.pull(&format!("oci:{}/layout:files", work.display()))
        };
        let added = add();
        remove_all(&work).and(added)
    }
}
