# A unix socket that listens at a path, and a client that calls all the time.
#
# expect: moves
import socket
from state import same, turn

listener = socket.socket(socket.AF_UNIX)
listener.bind("socket")
listener.listen(3)
while number := turn():
    client = socket.socket(socket.AF_UNIX)
    client.connect("socket")
    server, _ = listener.accept()
    client.sendall(b"%d" % number)
    same("what comes", server.recv(100), b"%d" % number)
    client.close()
    server.close()
