# TCP or UDP sockets in two network namespaces.
#
# expect: refused: two network namespaces
# as: root
import ctypes
import socket

from state import same, turn

CLONE_NEWNET = 0x4000_0000

outer = socket.create_server(("", 0))
same("unshare", ctypes.CDLL(None).unshare(CLONE_NEWNET), 0)
inner = socket.create_server(("", 0))
while turn():
    for listener in outer, inner:
        same("SO_ACCEPTCONN", listener.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN), 1)
