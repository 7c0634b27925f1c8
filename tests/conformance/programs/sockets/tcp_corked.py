# Bytes that TCP holds back until there are more (TCP_CORK).
#
# expect: moves
import socket, time
from state import same, turn

listener = socket.create_server(("127.0.0.1", 0))
client = socket.create_connection(listener.getsockname())
server, _ = listener.accept()
while number := turn():
    client.setsockopt(socket.IPPROTO_TCP, socket.TCP_CORK, 1)
    client.send(b"%04d" % (number % 10000))
    time.sleep(0.02)
    client.send(b"+rest")
    client.setsockopt(socket.IPPROTO_TCP, socket.TCP_CORK, 0)
    got = b""
    while len(got) < 9:
        got += server.recv(9 - len(got))
    same("what comes", got, b"%04d+rest" % (number % 10000))
