# A netlink socket, which tells of the kernel's network devices.
#
# expect: moves
import os
import socket
import struct

from state import same, turn

SOL_NETLINK, ADD_MEMBERSHIP, LIST_MEMBERSHIPS, EXT_ACK, RTM_GETLINK = 270, 1, 9, 11, 18
s = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, socket.NETLINK_ROUTE)
s.bind((0, 16))
s.setsockopt(SOL_NETLINK, ADD_MEMBERSHIP, 33)
s.setsockopt(SOL_NETLINK, EXT_ACK, 1)
while number := turn():
    same("its address", s.getsockname(), (os.getpid(), 16))
    same("its groups", s.getsockopt(SOL_NETLINK, LIST_MEMBERSHIPS, 8), struct.pack("II", 16, 1))
    same("an option", s.getsockopt(SOL_NETLINK, EXT_ACK), 1)
    s.send(struct.pack("IHHIIIiII", 32, RTM_GETLINK, 1, number, 0, 0, 1, 0, 0))
    same("the answer", struct.unpack_from("4xH2xI", s.recv(9000)), (16, number))
