# Descriptors that were sent through a unix socket and not received yet.
#
# expect: moves
import os, socket
from state import same, turn

one, other = socket.socketpair()
open("sent", "w").write("text")


def send():
    file = os.open("sent", os.O_RDONLY)
    socket.send_fds(one, [b"x"], [file])
    os.close(file)


send()
while turn():
    _, (file,), _, _ = socket.recv_fds(other, 1, 1)
    same("the received file", os.pread(file, 10, 0), b"text")
    os.close(file)
    send()
