# Options in the IP header of a socket's packets (IP_OPTIONS).
#
# expect: moves
import socket

from state import same, turn

ROUTER_ALERT = bytes([0x94, 4, 0, 0])
listener = socket.create_server(("127.0.0.1", 0))
caller = socket.create_connection(listener.getsockname())
called, _ = listener.accept()
receiver, sender = (socket.socket(type=socket.SOCK_DGRAM) for _ in range(2))
receiver.bind(("127.0.0.1", 0))
for each in listener, caller, sender:
    each.setsockopt(socket.IPPROTO_IP, socket.IP_OPTIONS, ROUTER_ALERT)
while turn():
    for each in listener, caller, sender:
        same("the options", each.getsockopt(socket.IPPROTO_IP, socket.IP_OPTIONS, 40), ROUTER_ALERT)
    caller.send(b"x")
    same("the byte", called.recv(1), b"x")
    sender.sendto(b"y", receiver.getsockname())
    same("the datagram", receiver.recv(1), b"y")
