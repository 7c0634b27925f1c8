# sendfile(2) to a full socket: no byte of the file is lost or sent twice.
#
# expect: moves
import os, socket, threading
from state import same, turn

data = bytes(range(251)) * 4000
open("data", "wb").write(data)
file = os.open("data", os.O_RDONLY)
one, other = socket.socketpair()


def sender():
    while True:
        sent = 0
        while sent < len(data):
            sent += os.sendfile(one.fileno(), file, sent, len(data) - sent)


threading.Thread(target=sender, daemon=True).start()
at = 0
while turn():
    part = other.recv(20000)
    same("the bytes that come", part == (data * 2)[at:at + len(part)], True)
    at = (at + len(part)) % len(data)
