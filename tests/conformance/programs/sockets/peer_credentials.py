# Who made the other side of a unix socket (SO_PEERCRED).
#
# expect: moves
import os, socket, struct
from state import same, turn

one, _ = socket.socketpair()
while turn():
    found = struct.unpack("3i", one.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))
    same("process, user and group", found, (os.getpid(), os.getuid(), os.getgid()))
