# A TCP connection whose peer does not read: what was sent waits in both buffers.
#
# expect: moves
import socket
from state import same, turn

listener = socket.create_server(("127.0.0.1", 0))
client = socket.create_connection(listener.getsockname())
server, _ = listener.accept()
client.setblocking(False)
data = bytes(range(251)) * 100
sent = read = 0


def fill():
    global sent
    try:
        while True:
            sent += client.send((data * 2)[sent % len(data):][:len(data)])
    except BlockingIOError:
        pass


fill()
while turn():
    part = server.recv(10000)
    same("the bytes that come", part == (data * 2)[read % len(data):][:len(part)], True)
    read += len(part)
    fill()
