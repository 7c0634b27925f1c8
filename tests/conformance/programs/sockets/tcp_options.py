# Options of a TCP connection.
#
# expect: moves
import socket
from state import same, turn

listener = socket.create_server(("127.0.0.1", 0))
client = socket.create_connection(listener.getsockname())
server, _ = listener.accept()
options = {
    (socket.IPPROTO_TCP, socket.TCP_NODELAY): 1, (socket.SOL_SOCKET, socket.SO_KEEPALIVE): 1,
    (socket.IPPROTO_TCP, socket.TCP_KEEPIDLE): 77, (socket.IPPROTO_TCP, socket.TCP_KEEPINTVL): 7,
    (socket.IPPROTO_TCP, socket.TCP_KEEPCNT): 3, (socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT): 12345,
    (socket.IPPROTO_IP, socket.IP_TOS): 0x10, (socket.IPPROTO_IP, socket.IP_TTL): 99,
    (socket.SOL_SOCKET, socket.SO_RCVLOWAT): 3, (socket.SOL_SOCKET, socket.SO_OOBINLINE): 1,
    (socket.SOL_SOCKET, socket.SO_PRIORITY): 4,
}
for (level, option), value in options.items():
    client.setsockopt(level, option, value)
while turn():
    same("the options", {key: client.getsockopt(*key) for key in options}, options)
