# A TCP connection that is closed in one direction.
#
# expect: moves
import socket
from state import same, turn

listener = socket.create_server(("127.0.0.1", 0))
client = socket.create_connection(listener.getsockname())
server, _ = listener.accept()
client.shutdown(socket.SHUT_WR)
while turn():
    same("what comes from the closed side", server.recv(10), b"")
    server.sendall(b"answer")
    same("what the other side sends", client.recv(10), b"answer")
