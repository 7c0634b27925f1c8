# TCP and UDP sockets of the nest, in workers that have since entered network namespaces of their own, as in vsftpd.
#
# expect: moves
# with: tree
# as: root
import ctypes
import os
import socket

from state import same, turn

CLONE_NEWNET = 0x4000_0000


def network() -> str:
    return os.readlink("/proc/self/ns/net")


def start_worker(served: socket.socket) -> None:
    """The worker answers each byte with the name of its namespace."""
    if os.fork() == 0:
        same("unshare", ctypes.CDLL(None).unshare(CLONE_NEWNET), 0)
        while served.recv(1):
            served.send(network().encode())
        os._exit(0)
    served.close()


listener = socket.create_server(("127.0.0.1", 0))
stream = socket.create_connection(listener.getsockname())
start_worker(listener.accept()[0])
near, far = (socket.socket(type=socket.SOCK_DGRAM) for _ in range(2))
far.bind(("127.0.0.1", 0))
near.connect(far.getsockname())
far.connect(near.getsockname())
start_worker(far)
while turn():
    for client in stream, near:
        client.send(b"x")
        same("whether the worker shares the network", client.recv(99).decode() == network(), False)
    with socket.create_connection(listener.getsockname()):
        listener.accept()[0].close()
