//! Tells which paths mean the same file on every node, by the configuration and the mounts of this one. No file server
//! is asked.

use std::path::{Path, PathBuf};

/// The directories that the nodes share.
#[derive(Debug)]
pub struct SharedPaths {
    /// What `shared` names.
    listed: Vec<PathBuf>,
    /// The other mount points of NFS.
    nfs: Vec<PathBuf>,
}

impl SharedPaths {
    pub(super) fn new(listed: Vec<PathBuf>, mut nfs: Vec<PathBuf>) -> SharedPaths {
        nfs.retain(|point| !listed.contains(point));
        SharedPaths { listed, nfs }
    }

    /// Whether an absolute path without links is below a shared directory.
    pub fn contains(&self, path: &Path) -> bool {
        self.listed.iter().chain(&self.nfs).any(|top| path.starts_with(top))
    }

    /// A note that file names mean other files on another node. `None` if the nodes share all files.
    pub fn note(&self) -> Option<String> {
        if self.contains(Path::new("/")) {
            return None;
        }
        let list = |paths: &[PathBuf]| Vec::from_iter(paths.iter().map(|path| path.to_string_lossy())).join(", ");
        let mut note = String::from("a file that it opens by name after a move is that of the node where it runs then");
        if !self.listed.is_empty() {
            note += &format!("; the same on every node: {}", list(&self.listed));
        }
        if !self.nfs.is_empty() {
            note += &format!(
                "; the same on every node that has the same NFS mount: {}",
                list(&self.nfs)
            );
        }
        if self.listed.is_empty() && self.nfs.is_empty() {
            note += ": no directory is shared between the nodes";
        }
        Some(note)
    }

    /// A note that a program keeps the files of this node.
    pub fn note_of_root(&self, node: &str) -> String {
        let but = match &self.all()[..] {
            [] => String::new(),
            shared => format!(", apart from those in {}", shared.join(", ")),
        };
        format!("its files stay on {node}{but}: it loses them if {node} goes down")
    }

    /// All shared directories.
    pub fn all(&self) -> Vec<String> {
        let paths = self.listed.iter().chain(&self.nfs);
        paths.map(|path| path.display().to_string()).collect()
    }
}
