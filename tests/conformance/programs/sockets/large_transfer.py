# A transfer of many bytes between two threads over TCP: none is lost.
#
# expect: moves
import socket, threading
from state import same, turn

listener = socket.create_server(("127.0.0.1", 0))
client = socket.create_connection(listener.getsockname())
server, _ = listener.accept()
data = bytes(range(251)) * 400


def sender():
    while True:
        client.sendall(data)


threading.Thread(target=sender, daemon=True).start()
at = 0
while turn():
    part = server.recv(60000)
    same("the bytes that come", part == (data * 2)[at:at + len(part)], True)
    at = (at + len(part)) % len(data)
