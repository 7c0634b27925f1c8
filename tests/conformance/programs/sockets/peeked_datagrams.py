# An empty datagram that the program has seen at a peek offset (SO_PEEK_OFF).
#
# expect: refused: behind a peek offset
import socket

from state import same, turn

SO_PEEK_OFF = 42
one, other = socket.socketpair(type=socket.SOCK_DGRAM)
other.setsockopt(socket.SOL_SOCKET, SO_PEEK_OFF, 0)
for message in b"first", b"":
    one.send(message)
    other.recv(9, socket.MSG_PEEK)
while turn():
    other.setsockopt(socket.SOL_SOCKET, SO_PEEK_OFF, 0)
    same("the first datagram", other.recv(9, socket.MSG_PEEK), b"first")
