# TCP sockets with a locked packet filter.
#
# expect: moves
# as: root
import ctypes
import socket
import struct

from state import same, turn

SO_ATTACH_FILTER, SO_LOCK_FILTER = 26, 44
take_all = ctypes.create_string_buffer(struct.pack("HBBI", 6, 0, 0, 99999), 8)
listener = socket.create_server(("127.0.0.1", 0))
listener.setsockopt(socket.SOL_SOCKET, SO_ATTACH_FILTER, struct.pack("HQ", 1, ctypes.addressof(take_all)))
listener.setsockopt(socket.SOL_SOCKET, SO_LOCK_FILTER, 1)
client = socket.create_connection(listener.getsockname())
server, _ = listener.accept()
while turn():
    client.send(b"x")
    same("what comes", server.recv(9), b"x")
    for s in listener, server:
        found = ctypes.create_string_buffer(8)
        ctypes.CDLL(None).getsockopt(s.fileno(), socket.SOL_SOCKET, SO_ATTACH_FILTER, found, ctypes.byref(ctypes.c_int(1)))
        same("the filter", (found.raw, s.getsockopt(socket.SOL_SOCKET, SO_LOCK_FILTER)), (take_all.raw, 1))
