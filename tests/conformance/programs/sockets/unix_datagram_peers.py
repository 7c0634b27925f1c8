# Named datagram sockets that are connected: to each other, in a row, to a deleted name and to a closed socket.
#
# expect: moves
import os
import socket

from state import same, turn


def bound(name):
    end = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
    end.bind(name)
    return end


left, right, first, second, third, lone, closed = map(bound, ["left", "right", "first", "second", "third", "lone", "closed"])
left.connect("right")
right.connect("left")
first.connect("second")
second.connect("third")
os.unlink("third")
closed.sendto(b"farewell", "lone")
lone.connect("closed")
closed.close()
# More than net.unix.max_dgram_qlen allows by default, which does not limit a peer.
AHEAD = 20
for number in range(1, AHEAD + 1):
    left.send(b"%d" % number)
second.send(b"0")
while number := turn():
    left.send(b"%d" % (number + AHEAD))
    same("the datagram of the peer", right.recvfrom(99), (b"%d" % number, "left"))
    right.sendto(b"answer", "left")
    same("the answer", left.recvfrom(99), (b"answer", "right"))
    second.send(b"%d" % number)
    same("the datagram for the deleted name", third.recvfrom(99), (b"%d" % (number - 1), "second"))
    same("the peers", (first.getpeername(), lone.getpeername()), ("second", "closed"))
    same("the datagram of the closed socket", lone.recvfrom(99, socket.MSG_PEEK), (b"farewell", "closed"))
