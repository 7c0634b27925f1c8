# A TCP connection between two threads, with data on its way.
#
# expect: moves
import socket
from state import same, turn

listener = socket.create_server(("127.0.0.1", 0))
client = socket.create_connection(listener.getsockname())
server, _ = listener.accept()
number = 0
client.sendall(b"%08d" % number)
while turn():
    client.sendall(b"%08d" % (number + 1))
    same("what comes", server.recv(8, socket.MSG_WAITALL), b"%08d" % number)
    number += 1
    same("the peer", server.getpeername(), client.getsockname())
