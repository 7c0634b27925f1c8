//! Connections between nodes: TCP with TLS 1.3, where both ends prove who they are.
//!
//! Each node has an [`Identity`], an Ed25519 key that it has made itself. The members of a cluster know each other's
//! public keys, as hosts do with SSH or WireGuard. These keys are the nodes' certificates (raw public keys, RFC 7250), so
//! there is no authority whose key could be stolen (docs/design/trust.md).
//!
//! An [`Endpoint`] makes a [`Channel`] of a TCP connection. A channel is used like a
//! [`TcpStream`](std::net::TcpStream). rustls encrypts it in this process. A channel for `splice(2)` is left to the kernels, if
//! both can encrypt (`CONFIG_TLS`, see tls.rst in their documentation).

mod channel;
mod endpoint;
mod identity;
mod offload;
mod session;

pub use channel::Channel;
pub use endpoint::Endpoint;
pub use identity::Identity;
pub use offload::can_encrypt;
pub use session::is_key_refused;
