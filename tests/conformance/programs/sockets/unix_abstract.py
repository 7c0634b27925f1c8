# A unix socket with an abstract name.
#
# expect: moves
import os, socket
from state import same, turn

name = b"\0conformance-%d" % os.getpid()
listener = socket.socket(socket.AF_UNIX)
listener.bind(name)
listener.listen(3)
while number := turn():
    client = socket.socket(socket.AF_UNIX)
    client.connect(name)
    server, _ = listener.accept()
    client.sendall(b"%d" % number)
    same("what comes", server.recv(100), b"%d" % number)
    client.close()
    server.close()
