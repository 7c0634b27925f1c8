# Two listening sockets on one port (SO_REUSEPORT).
#
# expect: moves
import select, socket
from state import same, turn

one, two = socket.socket(), socket.socket()
for s in (one, two):
    s.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
    s.bind(("127.0.0.1", one.getsockname()[1]))
    s.listen(5)
while turn():
    client = socket.create_connection(one.getsockname())
    (ready,), _, _ = select.select([one, two], [], [], 20)
    server, _ = ready.accept()
    client.sendall(b"x")
    same("what comes", server.recv(10), b"x")
    client.close()
    server.close()
