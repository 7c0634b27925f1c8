# A SOCK_SEQPACKET pair whose other side is closed.
#
# expect: moves
import socket
from state import same, turn

one, other = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
other.close()
while turn():
    same("what comes", one.recv(100), b"")
