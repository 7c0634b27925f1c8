# Urgent data of a TCP connection.
#
# expect: moves
import socket
from state import same, turn

listener = socket.create_server(("127.0.0.1", 0))
client = socket.create_connection(listener.getsockname())
server, _ = listener.accept()
server.settimeout(20)
while turn():
    client.sendall(b"ab")
    client.send(b"!", socket.MSG_OOB)
    client.sendall(b"cd")
    same("the data before the mark", server.recv(10), b"ab")
    same("the urgent byte", server.recv(1, socket.MSG_OOB), b"!")
    same("the data after the mark", server.recv(2, socket.MSG_WAITALL), b"cd")
