# UDP sockets: datagrams on their way, and a socket connected to a peer.
#
# expect: moves
import socket
from state import same, turn

one, two = (socket.socket(type=socket.SOCK_DGRAM) for _ in range(2))
for s in (one, two):
    s.bind(("127.0.0.1", 0))
    s.settimeout(20)
one.connect(two.getsockname())
one.send(b"0")
while number := turn():
    one.send(b"%d" % number)
    same("the datagram", two.recvfrom(100), (b"%d" % (number - 1), one.getsockname()))
    two.sendto(b"back", one.getsockname())
    same("the answer", one.recv(100), b"back")
