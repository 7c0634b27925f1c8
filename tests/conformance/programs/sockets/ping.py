# A socket for ICMP echo requests.
#
# expect: moves
import os
import socket
import struct

from state import same, turn

identifier = os.getpid() % 65535 + 1
four = socket.socket(socket.AF_INET, socket.SOCK_DGRAM, socket.IPPROTO_ICMP)
four.bind(("", identifier))
four.connect(("127.0.0.1", 0))
six = socket.socket(socket.AF_INET6, socket.SOCK_DGRAM, socket.IPPROTO_ICMPV6)
while number := turn():
    four.send(struct.pack("!B5xH", 8, number))
    same("the reply", struct.unpack("!B3xHH", four.recv(100)), (0, identifier, number))
    same("the identifier of an unused one", six.getsockname()[1], 0)
