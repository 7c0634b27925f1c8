# Socket pairs that a child has made, and sent to its parent (SO_PEERCRED).
#
# expect: moves
# with: tree
import os
import socket
import struct

from state import same, turn

ours, its = socket.socketpair()
child = os.fork()
if child == 0:
    ours.close()
    (sent, kept), (alone, closed) = socket.socketpair(), socket.socketpair()
    socket.send_fds(its, [b"x"], [sent.fileno(), alone.fileno()])
    for end in sent, alone, closed:
        end.close()
    while kept.recv(1):
        kept.send(b"y")
    os._exit(0)
its.close()
sent, alone = (socket.socket(fileno=fd) for fd in socket.recv_fds(ours, 1, 2)[1])
while turn():
    makers = [struct.unpack("i8x", s.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))[0] for s in (ours, sent, alone)]
    same("their makers", makers, [os.getpid(), child, child])
    sent.send(b"x")
    same("the answers", (sent.recv(1), alone.recv(1)), (b"y", b""))
