# Connections to named unix sockets whose other end is closed, also with a reset that the program has not seen yet.
#
# expect: moves
import os
import select
import socket

from state import same, turn


def connection(kind, name):
    with socket.socket(socket.AF_UNIX, kind) as listener:
        listener.bind(name)
        listener.listen()
        caller = socket.socket(socket.AF_UNIX, kind)
        caller.connect(name)
        return caller, listener.accept()[0]


def events(end):
    poll = select.poll()
    poll.register(end)
    return poll.poll(0)[0][1]


left = []
for kind in socket.SOCK_STREAM, socket.SOCK_SEQPACKET:
    for number in range(8):
        is_abstract, is_server, is_reset = (number >> bit & 1 for bit in range(3))
        name = os.urandom(8).hex()
        ends = connection(kind, "\0" + name if is_abstract else name)
        own, other = reversed(ends) if is_server else ends
        other.send(b"farewell")
        if is_reset:
            own.send(b"unread")
        other.close()
        left.append((own, is_reset, (own.getsockname(), own.getpeername(), events(own))))
while turn():
    for own, is_reset, before in left:
        same("its names and events", (own.getsockname(), own.getpeername(), events(own)), before)
        # A peek at packets would take the error away.
        if own.type == socket.SOCK_STREAM or not is_reset:
            same("what waits", own.recv(8, socket.MSG_PEEK), b"farewell")
