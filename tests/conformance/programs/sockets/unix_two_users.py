# Unix connections that other users have made, as in a server that has given up root.
#
# expect: moves
# as: root
import os
import socket
import struct

from state import same, turn

os.umask(0)
with socket.create_server("door", family=socket.AF_UNIX) as listener:
    pair = socket.socketpair()
    client = socket.socket(socket.AF_UNIX)
    os.seteuid(77)
    client.connect("door")
    os.seteuid(0)
    server, _ = listener.accept()
os.setgid(1234)
os.setuid(1234)
while turn():
    peers = [struct.unpack("4xII", s.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12)) for s in (server, client, *pair)]
    same("the users at the other ends", peers, [(77, 0), (0, 0), (0, 0), (0, 0)])
    client.send(b"x")
    same("what comes", (server.recv(9), client.getpeername()), (b"x", "door"))
