# Unix datagram sockets with names: who sent what.
#
# expect: moves
import socket
from state import same, turn

one, two = (socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) for _ in range(2))
one.bind("one")
two.bind("two")
while number := turn():
    one.sendto(b"%d" % number, "two")
    same("the datagram", two.recvfrom(100), (b"%d" % number, "one"))
