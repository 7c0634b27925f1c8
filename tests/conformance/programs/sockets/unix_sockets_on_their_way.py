# Unix sockets that only a message has (SCM_RIGHTS): the other end of a pair, that of a call, and a listener with a caller.
#
# expect: moves
import os
import socket

from state import same, turn

sender, receiver = socket.socketpair()


def send():
    """Returns the ends that stay in the table."""
    name = "\0" + os.urandom(8).hex()
    paired, other = socket.socketpair()
    listener = socket.create_server(name, family=socket.AF_UNIX)
    accepted, waiting = socket.socket(socket.AF_UNIX), socket.socket(socket.AF_UNIX)
    accepted.connect(name)
    server, _ = listener.accept()
    waiting.connect(name)
    socket.send_fds(sender, [b"x"], [other.fileno(), server.fileno(), listener.fileno()])
    for end in other, server, listener:
        end.close()
    for end in paired, accepted, waiting:
        end.send(b"early")
    return paired, accepted, waiting


ends = send()
while number := turn():
    if number % 20:
        continue
    later = send()
    other, server, listener = (socket.socket(fileno=fd) for fd in socket.recv_fds(receiver, 1, 3)[1])
    for near, far in zip(ends, [other, server, listener.accept()[0]], strict=True):
        far.send(b"late")
        same("what they tell each other", (far.recv(9), near.recv(9)), (b"early", b"late"))
        near.close()
        far.close()
    listener.close()
    ends = later
