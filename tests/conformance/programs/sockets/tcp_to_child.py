# A TCP connection between a parent and its child.
#
# expect: moves
# with: tree
import os, socket
from state import same, turn

listener = socket.create_server(("127.0.0.1", 0))
if not os.fork():
    client = socket.create_connection(listener.getsockname())
    listener.close()
    while part := client.recv(100):
        client.sendall(part.upper())
    os._exit(0)
server, _ = listener.accept()
listener.close()
while number := turn():
    server.sendall(b"n%d\n" % number)
    same("the child's answer", server.recv(100), b"N%d\n" % number)
