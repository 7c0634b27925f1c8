//! Warns that a program finds other files on another node.

use crate::{Target, exit};
use dunlin_proto::control::{Reply, Request};

/// Warns if the nodes have files of their own.
pub fn warn(target: &Target) {
    warn_unless(target, |_| false);
}

/// Like [`warn`], but says nothing if `is_only` holds for the name of the node that is asked.
pub fn warn_unless(target: &Target, is_only: impl FnOnce(&str) -> bool) {
    // A daemon of protocol 7 does not know the request.
    let Ok(Reply::Shared { node, directories }) = target.ask(&Request::Shared) else {
        return;
    };
    if directories.iter().any(|path| path == "/") || is_only(&node) {
        return;
    }
    let hint = match &directories[..] {
        [] => "no directory is shared; keep its data on NFS, or in a directory that `shared` in node.toml names".into(),
        shared => format!("keep its data in a shared directory: {}", shared.join(", ")),
    };
    exit::say(&format!(
        "warning: each node has files of its own, and a program opens those of the node where it runs\nhint: {hint}"
    ));
}
