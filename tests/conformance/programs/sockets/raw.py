# Raw sockets, in a process that has given up the right to make them.
#
# expect: moves
# as: root
import os
import select
import socket

from state import same, turn

ICMP6_FILTER = 1
own = socket.inet_ntoa((127 << 24 | os.getpid()).to_bytes(4, "big"))
s = socket.socket(socket.AF_INET, socket.SOCK_RAW, 253)
s.bind((own, 0))
s.connect((own, 0))
s.setsockopt(socket.IPPROTO_IP, socket.IP_TTL, 7)
six = socket.socket(socket.AF_INET6, socket.SOCK_RAW, socket.IPPROTO_ICMPV6)
six.setsockopt(socket.IPPROTO_ICMPV6, ICMP6_FILTER, b"\xff" * 32)
# Until now, both sockets have also received the packets of other programs.
while filled := select.select([s, six], [], [], 0.05)[0]:
    filled[0].recv(1)
os.setuid(1234)
while turn():
    s.send(b"raw")
    packet = s.recv(100)
    same("the packet", (packet[8], packet[9], packet[20:]), (7, 253, b"raw"))
    same("the filter", six.getsockopt(socket.IPPROTO_ICMPV6, ICMP6_FILTER, 32), b"\xff" * 32)
