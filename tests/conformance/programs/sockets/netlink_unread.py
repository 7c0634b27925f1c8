# A netlink, raw, ping or packet socket with a message that the program does not read.
#
# expect: refused: a packet or an error waits in it
import socket
import struct

from state import same, turn

s = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, socket.NETLINK_ROUTE)
s.send(struct.pack("IHHIIIiII", 32, 18, 1, 1, 0, 0, 1, 0, 0))
while turn():
    same("the answer", len(s.recv(16, socket.MSG_PEEK)), 16)
