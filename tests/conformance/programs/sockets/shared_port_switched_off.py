# TCP and UDP sockets that share a port, and have switched SO_REUSEPORT off since.
#
# expect: moves
import socket

from state import same, turn

OPTION = socket.SOL_SOCKET, socket.SO_REUSEPORT
sockets = []
for kind in (socket.SOCK_STREAM, socket.SOCK_DGRAM):
    port = 0
    for _ in range(2):
        sockets.append(one := socket.socket(type=kind))
        one.setsockopt(*OPTION, 1)
        one.bind(("127.0.0.1", port))
        port = one.getsockname()[1]
        if kind == socket.SOCK_STREAM:
            one.listen()
for one in sockets[1:]:
    one.setsockopt(*OPTION, 0)
addresses = [one.getsockname() for one in sockets]
while turn():
    same("the options", [one.getsockopt(*OPTION) for one in sockets], [1, 0, 0, 0])
    same("the addresses", [one.getsockname() for one in sockets], addresses)
