//! Makes the two connections to the holder of an image.

use super::{Connect, Connections};
use dunlin_proto::ids::ImageId;
use dunlin_proto::pages::{self, ClientId, Hello, WELCOME_BYTES, Welcome};
use dunlin_transport::Channel;
use rustix::net::sockopt;
use std::io::{self, Read, Write};
use std::time::Duration;

/// The number of bulk requests in flight. At 256 KiB each, they are enough for 10 Gbit/s with a round trip of 3 ms, and
/// for a holder or a pager that has to wait for a CPU.
pub(super) const WINDOW: usize = 16;
/// How long a holder may take to answer a hello.
const HELLO_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a holder may acknowledge nothing before the connection counts as broken.
const SILENCE: Duration = Duration::from_secs(10);

/// Connects and says hello on both connections. This may take long, so it has a thread of its own.
pub(super) fn connect_both(image: ImageId, client: ClientId, connect: &Connect) -> io::Result<(Channel, Channel)> {
    let Connections { mut faults, mut bulk } = connect(image)?;
    for (stream, lane) in [(&mut faults, pages::Lane::Faults), (&mut bulk, pages::Lane::Bulk)] {
        let socket = stream.socket();
        socket.set_nodelay(true)?;
        sockopt::set_socket_keepalive(socket, true)?;
        sockopt::set_tcp_keepidle(socket, SILENCE / 2)?;
        sockopt::set_tcp_keepintvl(socket, Duration::from_secs(1))?;
        sockopt::set_tcp_keepcnt(socket, 5)?;
        sockopt::set_tcp_user_timeout(socket, SILENCE.as_millis() as u32)?;
        stream.set_read_timeout(Some(HELLO_TIMEOUT))?;
        let takes_lz4 = lane == pages::Lane::Bulk;
        stream.write_all(
            &Hello {
                image,
                client,
                lane,
                takes_lz4,
            }
            .encode(),
        )?;
        let mut welcome = [0; WELCOME_BYTES];
        stream.read_exact(&mut welcome)?;
        match Welcome::decode(&welcome).map_err(io::Error::from)? {
            Welcome::Come => {}
            Welcome::UnknownImage => {
                return Err(io::Error::new(
                    io::ErrorKind::NotFound,
                    "the holder does not know the image",
                ));
            }
        }
        stream.set_read_timeout(None)?;
    }
    Ok((faults, bulk))
}
