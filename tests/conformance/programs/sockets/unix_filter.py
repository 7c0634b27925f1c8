# A unix socket with a packet filter (SO_ATTACH_FILTER), and a datagram that has come before the filter.
#
# expect: moves
import ctypes
import socket
import struct

from state import same, turn

SO_ATTACH_FILTER = 26
BPF_RET = 6
sender, receiver = socket.socketpair(socket.AF_UNIX, socket.SOCK_DGRAM)
sender.send(b"whole")
keep_two_bytes = ctypes.create_string_buffer(struct.pack("HBBI", BPF_RET, 0, 0, 2))
for end in sender, receiver:
    end.setsockopt(socket.SOL_SOCKET, SO_ATTACH_FILTER, struct.pack("HP", 1, ctypes.addressof(keep_two_bytes)))
while turn():
    same("the old datagram", receiver.recv(9, socket.MSG_PEEK), b"whole")
    receiver.send(b"trimmed")
    same("a new datagram", sender.recv(9), b"tr")
