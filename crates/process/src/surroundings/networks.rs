//! Checks that no socket of a move would get into another network namespace.

use super::Surroundings;
use crate::descriptors::unix::UnixState;
use crate::descriptors::{DescriptionKind, Look};
use crate::files::proc_fd;
use crate::namespaces::CarriedKind;
use dunlin_sys::namespace::open_of_socket;
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::socket::DATAGRAM;
use std::collections::HashMap;
use std::path::PathBuf;
use std::{fs, io};

impl Surroundings<'_> {
    /// The network namespaces of the moving processes but for the nest's, each with a member.
    pub(super) fn own_networks(&self) -> &HashMap<PathBuf, i32> {
        self.findings.networks.get_or_init(|| {
            let all = self
                .moving
                .iter()
                .filter_map(|host| Some((ProcDir::process(*host).link("ns/net").ok()?, *host)));
            all.filter(|(link, _)| {
                self.namespaces()
                    .is_ok_and(|usual| *link != usual[CarriedKind::Network as usize])
            })
            .collect()
        })
    }

    pub(crate) fn is_in_own_network(&self, look: &Look<'_>) -> io::Result<bool> {
        Ok(!self.own_networks().is_empty() && self.own_networks().contains_key(&network_of(look)?))
    }

    /// The destination makes all TCP and UDP sockets of a move in one namespace, and any other in that of its process.
    pub(crate) fn refuse_stray(&self, look: &Look<'_>, kind: &DescriptionKind) -> io::Result<Option<&'static str>> {
        if !look.target().starts_with(b"socket:") || self.own_networks().is_empty() {
            return Ok(None);
        }
        let (is_own, is_of_process) = (
            self.is_in_own_network(look)?,
            network_of(look)? == look.dir.link("ns/net")?,
        );
        Ok(match kind {
            DescriptionKind::Relayed(_) => None,
            DescriptionKind::Unix(it)
                if it.kind != DATAGRAM && matches!(it.state, UnixState::Connected(_) | UnixState::Alone) =>
            {
                None
            }
            _ if !is_of_process => Some("it belongs to another network namespace than its process"),
            DescriptionKind::Socket(_) if !is_own || self.own_networks().len() > 1 => {
                Some("a relative that moves along has another network namespace")
            }
            DescriptionKind::Unix(it) if is_own && it.name.as_ref().is_some_and(|name| name.original.is_some()) => {
                Some("it listens at a name of the file root, in a network namespace of its own")
            }
            _ => None,
        })
    }
}

fn network_of(look: &Look<'_>) -> io::Result<PathBuf> {
    fs::read_link(proc_fd(&open_of_socket(look.handle()?)?))
}
