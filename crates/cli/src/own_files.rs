//! Warns that a drained program finds other files on its new node.

use crate::{Target, exit};
use dunlin_proto::control::{Reply, Request};

/// Warns if the nodes have files of their own.
pub fn warn(target: &Target) {
    // A daemon of protocol 7 does not know the request.
    let Ok(Reply::Shared { directories, .. }) = target.ask(&Request::Shared) else {
        return;
    };
    if directories.iter().any(|path| path == "/") {
        return;
    }
    let hint = match &directories[..] {
        [] => "no directory is shared; keep its data in a volume (`run --volume`), or on NFS".into(),
        shared => format!(
            "keep its data in a volume, or in a shared directory: {}",
            shared.join(", ")
        ),
    };
    exit::say(&format!(
        "warning: each node has files of its own, and the programs of a drained node get those of their new nodes\nhint: {hint}"
    ));
}
