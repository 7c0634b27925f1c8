# The sender's number and user with each message (SO_PASSCRED).
#
# expect: moves
import os, socket, struct
from state import same, turn

one, other = socket.socketpair(socket.AF_UNIX, socket.SOCK_DGRAM)
other.setsockopt(socket.SOL_SOCKET, socket.SO_PASSCRED, 1)
one.send(b"x")
while turn():
    one.send(b"x")
    _, ancillary, _, _ = other.recvmsg(10, 100)
    same("the sender", struct.unpack("3i", ancillary[0][2]), (os.getpid(), os.getuid(), os.getgid()))
