# A packet socket, which sees the frames of a device, with a membership.
#
# expect: moves
# as: root
import os
import socket
import struct

from state import same, turn

SOL_PACKET, ADD_MEMBERSHIP, AUXDATA = 263, 1, 8
protocol = 0xA000 + os.getpid() % 0x4000
group = struct.pack("!HI", 0x0300, os.getpid())
s = socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM)
s.bind(("lo", protocol))
s.setsockopt(SOL_PACKET, AUXDATA, 1)
s.setsockopt(SOL_PACKET, ADD_MEMBERSHIP, struct.pack("iHH8s", 1, 0, 6, group))
while turn():
    same("its address", s.getsockname()[:2], ("lo", protocol))
    s.sendto(b"frame", ("lo", protocol))
    frame, notes, *_ = s.recvmsg(100, 100)
    same("what comes", (frame, len(notes)), (b"frame", 1))
    with open("/proc/net/dev_mcast") as groups:
        same("whether it is a member", group.hex() in groups.read(), True)
