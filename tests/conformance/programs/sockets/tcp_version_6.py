# A TCP connection over IPv6.
#
# expect: moves
import socket
from state import same, turn

listener = socket.create_server(("::1", 0), family=socket.AF_INET6)
client = socket.create_connection(listener.getsockname()[:2])
server, _ = listener.accept()
while number := turn():
    client.sendall(b"%08d" % number)
    same("what comes", server.recv(8, socket.MSG_WAITALL), b"%08d" % number)
    same("the peer", client.getpeername(), server.getsockname())
