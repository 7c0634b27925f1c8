"""One end of a conversation by TCP and UDP at once. Each line of the input goes to the peer by both.

converse.py listen PORT         prints "ready", and waits for a peer; its datagram socket has no connection
converse.py dial ADDRESS PORT

Both print "met ADDRESS PORT" with the peer of the connection, and "heard WORD" when a word has come by both.
"""

import os
import select
import socket
import sys
from typing import Any


def meet() -> tuple[socket.socket, socket.socket, Any]:
    """Returns the connection, the datagram socket, and where its datagrams go."""
    port = int(sys.argv[-1])
    if sys.argv[1] == "dial":
        stream = socket.create_connection((sys.argv[2], port))
        datagrams = socket.socket(stream.family, socket.SOCK_DGRAM)
        datagrams.connect((sys.argv[2], port))
        datagrams.send(b"hello")
        return stream, datagrams, datagrams.getpeername()
    server = socket.create_server(("::", port), family=socket.AF_INET6, dualstack_ipv6=True)
    datagrams = socket.socket(socket.AF_INET6, socket.SOCK_DGRAM)
    datagrams.bind(("::", port))
    print("ready", flush=True)
    with server:
        return server.accept()[0], datagrams, datagrams.recvfrom(99)[1]


def main() -> None:
    stream, datagrams, peer = meet()
    address, port = stream.getpeername()[:2]
    print("met", address.removeprefix("::ffff:"), port, flush=True)
    while True:
        if 0 in select.select([0, stream], [], [])[0]:
            if not (word := os.read(0, 99)):
                return
            stream.sendall(word)
            datagrams.sendto(word, peer)
            continue
        if not (word := stream.recv(99)):
            return
        if datagrams.recvfrom(99) == (word, peer):
            print("heard", word.decode().strip(), flush=True)


main()
