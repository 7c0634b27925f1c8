# A listening TCP socket: its address, and callers that come all the time.
#
# expect: moves
import socket
from state import same, turn

listener = socket.create_server(("127.0.0.1", 0), backlog=5)
address = listener.getsockname()
while number := turn():
    client = socket.create_connection(address)
    client.sendall(b"%08d" % number)
    server, _ = listener.accept()
    same("what the caller says", server.recv(8, socket.MSG_WAITALL), b"%08d" % number)
    client.close()
    server.close()
    same("the address", listener.getsockname(), address)
