//! A descriptor of a namespace that its process is in. It becomes one of the namespace that the process gets.

use crate::descriptors::kind::{Captured, Found, Kind, Making};
use crate::descriptors::{Look, Refusal};
use crate::error::RestoreError;
use crate::namespaces::ALL;
use dunlin_sys::procfs::ProcDir;
use rustix::fs::{Mode, OFlags};
use serde::{Deserialize, Serialize};
use std::io;
use std::os::fd::OwnedFd;

/// The name of its entry in `/proc/PID/ns`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NamespaceFile(String);

fn entry_of(look: &Look<'_>) -> Option<&'static str> {
    known(look.glimpse.link.to_str()?.split_once(":[")?.0)
}

fn known(name: &str) -> Option<&'static str> {
    ALL.into_iter().map(|(entry, _)| entry).find(|entry| *entry == name)
}

impl Kind for NamespaceFile {
    fn recognizes(look: &Look<'_>) -> io::Result<bool> {
        Ok(!look.is_path() && entry_of(look).is_some())
    }

    fn capture(look: &Look<'_>) -> Found<Captured<Self>> {
        let entry = entry_of(look).ok_or(io::ErrorKind::InvalidData)?;
        match !look.is_in_flight() && look.dir.link(&format!("ns/{entry}"))? == look.glimpse.link {
            true => Ok(Ok(Captured::State(NamespaceFile(entry.into())))),
            false => look.refuse("the process is not in that namespace", "close it before the move"),
        }
    }

    /// A blank enters its user namespace last.
    fn needs_all_processes(&self) -> bool {
        self.0 == "user"
    }

    fn make(&self, making: &mut Making<'_, '_>) -> Result<Result<OwnedFd, Refusal>, RestoreError> {
        let open = || {
            let path = ProcDir::process(making.tracee.host)
                .path(&format!("ns/{}", known(&self.0).ok_or(io::ErrorKind::InvalidData)?));
            Ok(rustix::fs::open(
                path,
                making.flags & OFlags::NONBLOCK | OFlags::CLOEXEC,
                Mode::empty(),
            )?)
        };
        making.during("opening a namespace", open()).map(Ok)
    }
}
