//! Unix sockets with a name in a file root. See docs/design/unix-names.md.
//!
//! The listener at such a name stays on the node of the file root, its [`origin`]. A server on another node has an
//! [acceptor](crate::kinds::acceptor), which fetches the callers. The [calls](crate::socket_calls) of programs in a view
//! go the other way. Each connection is an ordinary relay.

pub(crate) mod copies;
pub(crate) mod forwarders;
pub(crate) mod origin;
pub(crate) mod senders;
pub(crate) mod volumes;
