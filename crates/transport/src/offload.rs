//! Gives an established connection to the kernel, which then encrypts and decrypts it.

use dunlin_sys::socket::offload::{self, Direction, Keys};
use rustls::{Connection, ConnectionTrafficSecrets};
use std::io;
use std::net::TcpStream;
use std::os::fd::AsFd;
use std::sync::OnceLock;

/// Whether this kernel can encrypt. It is found out once, because a connection that was given away does not come back.
static CAN_ENCRYPT: OnceLock<bool> = OnceLock::new();

/// The names by which the ends agree who encrypts (ALPN, RFC 7301). rustls changes its key after 2^24 records, and a kernel
/// before Linux 6.14 can neither do nor follow that. So both ends use their kernels, or neither.
const IN_KERNEL: &[u8] = b"dunlin-kernel";
const IN_PROCESS: &[u8] = b"dunlin-process";

/// Whether this kernel has TLS. The first call makes a TCP socket.
pub fn can_encrypt() -> bool {
    *CAN_ENCRYPT.get_or_init(|| offload::probe().is_ok())
}

/// What an end offers, the best first.
pub(crate) fn offers(with_kernel: bool) -> Vec<Vec<u8>> {
    let names = with_kernel.then_some(IN_KERNEL).into_iter().chain([IN_PROCESS]);
    names.map(<[u8]>::to_vec).collect()
}

/// Whether the other end may use its kernel.
pub(crate) fn is_agreed(tls: &Connection) -> bool {
    tls.alpn_protocol() == Some(IN_KERNEL)
}

/// Gives a connection to the kernel. Returns it if this process must encrypt. No data may have been read or written yet.
///
/// After an error, the connection cannot be used.
pub(crate) fn to_kernel(tcp: &TcpStream, tls: Connection) -> io::Result<Option<Connection>> {
    if !is_agreed(&tls) || !can_encrypt() {
        return Ok(Some(tls));
    }
    offload::prepare(tcp.as_fd())?;
    let secrets = tls.dangerous_extract_secrets().map_err(io::Error::other)?;
    for (direction, (sequence, secrets)) in [(Direction::Send, secrets.tx), (Direction::Receive, secrets.rx)] {
        let ConnectionTrafficSecrets::Aes128Gcm { key, iv } = secrets else {
            return Err(io::Error::other(
                "only AES-128-GCM is offered, and another cipher was chosen",
            ));
        };
        let keys = Keys {
            key: key.as_ref().try_into().map_err(io::Error::other)?,
            iv: iv.as_ref().try_into().map_err(io::Error::other)?,
            sequence,
        };
        offload::encrypt(tcp.as_fd(), direction, &keys)?;
    }
    Ok(None)
}
