# A TCP connection that the peer has closed, with data that was not read yet.
#
# expect: moves
import socket
from state import same, turn

listener = socket.create_server(("127.0.0.1", 0))
client = socket.create_connection(listener.getsockname())
server, _ = listener.accept()
client.sendall(b"x" * 2000)
client.close()
left = 2000
while turn():
    same("what is left", len(server.recv(10)), min(left, 10))
    left = max(left - 10, 0)
