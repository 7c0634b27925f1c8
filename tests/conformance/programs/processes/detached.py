# A helper whose parent has ended, and that talks with its program over 127.0.0.1.
#
# expect: moves
# with: tree
import os
import socket

from state import same, turn

server = socket.create_server(("127.0.0.1", 0))
if not os.fork():
    if not os.fork():
        line = socket.create_connection(server.getsockname())
        while line.recv(1):
            line.send(b"%d %d" % (os.getppid(), os.getsid(0)))
    os._exit(0)
os.wait()
line = server.accept()[0]
while turn():
    line.send(b"?")
    same("its parent and session", line.recv(99), b"1 %d" % os.getsid(0))
