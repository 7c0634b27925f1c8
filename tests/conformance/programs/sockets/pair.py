# A pair of connected unix sockets with a datagram on its way.
#
# expect: moves
import socket
from state import same, turn

one, other = socket.socketpair(socket.AF_UNIX, socket.SOCK_DGRAM)
one.send(b"first")
while turn():
    one.send(b"second")
    same("the oldest datagram", other.recv(100), b"first")
    same("the next", other.recv(100), b"second")
    one.send(b"first")
