# recv(2) with MSG_WAITALL that has a part of what it waits for.
#
# expect: moves
import queue, socket, threading
from state import same, turn

listener = socket.create_server(("127.0.0.1", 0))
client = socket.create_connection(listener.getsockname())
server, _ = listener.accept()
got, message = queue.Queue(), bytes(range(100))


def receive():
    while True:
        got.put(server.recv(100, socket.MSG_WAITALL))


threading.Thread(target=receive, daemon=True).start()
client.sendall(message[:60])
while turn():
    client.sendall(message[60:] + message[:60])
    same("what has been received", got.get(), message)
