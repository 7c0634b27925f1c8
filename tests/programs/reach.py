"""reach.py CALL…: calls servers of sockets.py in turn, and prints one word for each.

tcp,ADDRESS,PORT   udp,ADDRESS,PORT   ping,ADDRESS   the server's name, "answered", the error's name, or "silent"
big,ADDRESS,PORT   like udp, with a datagram that is fragmented
burst,ADDRESS,PORT sends 50 datagrams at once; "ordered" if the answers come in their order
as,USER,GROUP      makes the later sockets with these IDs; prints nothing
within,SECONDS     how long the later calls wait; prints nothing
"""

import errno
import os
import socket
import sys

seconds = 30.0


def call(kind: str, address: str, port: str = "0") -> str:
    six = ":" in address
    family = socket.AF_INET6 if six else socket.AF_INET
    if kind == "ping":
        own = socket.socket(family, socket.SOCK_RAW, socket.IPPROTO_ICMPV6 if six else socket.IPPROTO_ICMP)
    else:
        own = socket.socket(family, socket.SOCK_STREAM if kind == "tcp" else socket.SOCK_DGRAM)
    with own:
        own.settimeout(seconds)
        own.connect((address, int(port)))
        if kind == "ping":
            number = os.getpid() & 0x7FFF
            own.send(bytes([128 if six else 8, 0]) + (0xF7FF - number).to_bytes(2) + number.to_bytes(2) + bytes(2))
            while own.recv(999)[0 if six else 20] != (129 if six else 0):
                pass
            return "answered"
        if kind == "burst":
            for number in range(50):
                own.send(bytes([number]))
            return "ordered" if [own.recv(999)[-1] for _ in range(50)] == list(range(50)) else "mixed"
        if kind != "tcp":
            own.send(bytes(4000 if kind == "big" else 9))
        return own.recv(9999).split()[0].decode()


for argument in sys.argv[1:]:
    kind, *words = argument.split(",")
    if kind == "as":
        os.seteuid(0)
        os.setegid(int(words[1]))
        os.seteuid(int(words[0]))
    elif kind == "within":
        seconds = float(words[0])
    else:
        try:
            print(call(kind, *words))
        except TimeoutError:
            print("silent")
        except OSError as error:
            print(errno.errorcode[error.errno or 0])
