# A listening unix socket whose name was deleted.
#
# expect: moves
import os
import socket

from state import same, turn

s = socket.create_server("door", family=socket.AF_UNIX)
os.unlink("door")
while turn():
    same("its name", (s.getsockname(), os.path.exists("door")), ("door", False))
    same("whether it listens", s.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN), 1)
