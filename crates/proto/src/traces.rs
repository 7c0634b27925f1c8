//! What programs have done to the files of a node. The file service, init and the daemons pass that on, and init stores it
//! for services. See docs/design/own-files.md.

use serde::{Deserialize, Serialize};
use std::ffi::OsStr;
use std::ops::{BitOr, BitOrAssign};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};

/// What has happened at one path.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Trace {
    /// The path in the nest.
    #[serde(with = "crate::bytes")]
    pub path: Vec<u8>,
    /// All that has happened there, in no order.
    pub marks: Marks,
}

/// A set of the kinds of changes. The values are stored.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Marks(u16);

impl Marks {
    /// The file was open for writing.
    pub const WRITTEN: Marks = Marks(1);
    /// The name was made, or a file was renamed to it.
    pub const ENTERED: Marks = Marks(1 << 1);
    /// That was the first change. So the removal of the name leaves its directory as it was before.
    pub const NEW: Marks = Marks(1 << 2);
    /// A directory was renamed to this name, and has brought its content.
    pub const RENAMED: Marks = Marks(1 << 3);
    /// The name was removed, or renamed.
    pub const REMOVED: Marks = Marks(1 << 4);
    /// Names in this directory have changed that have no trace of their own, such as those of temporary files.
    pub const VISITED: Marks = Marks(1 << 5);
    /// This directory had too many traces, and some that mattered are forgotten.
    pub const CROWDED: Marks = Marks(1 << 6);
    /// A file was written in this directory, on a file system that does not report the other changes.
    pub const UNRECORDED: Marks = Marks(1 << 7);
    /// The file has got another mode, owner, time or extended attribute.
    pub const ALTERED: Marks = Marks(1 << 8);

    /// The marks that are about the content of a directory. The others are about a name.
    pub const OF_CONTENT: Marks = Marks(Marks::VISITED.0 | Marks::CROWDED.0 | Marks::UNRECORDED.0);

    /// Whether this set has one of those marks.
    pub fn has(self, any: Marks) -> bool {
        self.0 & any.0 != 0
    }

    /// Whether it has none.
    pub fn is_empty(self) -> bool {
        self.0 == 0
    }

    /// Its marks that are among those.
    pub fn only(self, kept: Marks) -> Marks {
        Marks(self.0 & kept.0)
    }

    /// Its marks that are not among those.
    pub fn without(self, dropped: Marks) -> Marks {
        Marks(self.0 & !dropped.0)
    }

    /// These marks, followed by later ones. Only a first change makes a name new.
    pub fn then(self, later: Marks) -> Marks {
        match self.without(Marks::OF_CONTENT).is_empty() {
            true => self | later,
            false => self | later.without(Marks::NEW),
        }
    }
}

impl BitOr for Marks {
    type Output = Marks;

    fn bitor(self, other: Marks) -> Marks {
        Marks(self.0 | other.0)
    }
}

impl BitOrAssign for Marks {
    fn bitor_assign(&mut self, other: Marks) {
        self.0 |= other.0;
    }
}

impl Trace {
    /// Takes the path as bytes.
    pub fn new(path: impl Into<PathBuf>, marks: Marks) -> Trace {
        let path = path.into().into_os_string().into_vec();
        Trace { path, marks }
    }

    /// Its path.
    pub fn path(&self) -> &Path {
        Path::new(OsStr::from_bytes(&self.path))
    }
}

/// What the programs of one user on other nodes have done to the files of this node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RemoteTraces {
    /// The user with whose rights the calls were made.
    pub user: u32,
    /// Each path comes once.
    pub traces: Vec<Trace>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_that_was_removed_first_never_becomes_new() {
        let made = Marks::ENTERED | Marks::NEW;
        assert!(Marks::default().then(made).then(Marks::REMOVED).has(Marks::NEW));
        assert!(!Marks::REMOVED.then(made).has(Marks::NEW));
    }
}
