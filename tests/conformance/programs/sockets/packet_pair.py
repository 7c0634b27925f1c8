# A pair of unix sockets that keep packets apart (SOCK_SEQPACKET).
#
# expect: moves
import socket
from state import same, turn

one, other = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
one.send(b"first")
while turn():
    one.send(b"second")
    same("the first packet", other.recv(100), b"first")
    same("the second packet", other.recv(100), b"second")
    one.send(b"first")
