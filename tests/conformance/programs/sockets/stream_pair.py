# A pair of unix stream sockets: bytes on their way, one direction shut.
#
# expect: moves
import socket
from state import same, turn

one, other = socket.socketpair()
one.send(b"first")
other.shutdown(socket.SHUT_WR)
while turn():
    one.send(b"next")
    same("the oldest bytes", other.recv(5), b"first")
    same("the bytes after them", other.recv(100), b"next")
    same("the end of the other direction", one.recv(10), b"")
    one.send(b"first")
