//! Unix sockets with a name in a file root. See docs/design/unix-names.md.
//!
//! The listener at such a name stays on the node of the file root, its [`origin`]. A server on another node has an
//! [`acceptor`], which fetches the callers. The [`calls`] of programs in a view go the other way. Each connection is an
//! ordinary relay.

pub(super) mod acceptor;
pub(super) mod calls;
pub(super) mod forwarders;
pub(super) mod origin;
mod senders;
pub(super) mod unconnected;
mod waits;
