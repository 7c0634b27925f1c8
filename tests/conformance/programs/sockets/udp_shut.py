# A UDP socket that was shut for sending (SHUT_WR).
#
# expect: moves
import socket
from state import turn, wrong

peer, s = socket.socket(type=socket.SOCK_DGRAM), socket.socket(type=socket.SOCK_DGRAM)
peer.bind(("127.0.0.1", 0))
s.connect(peer.getsockname())
s.shutdown(socket.SHUT_WR)
while turn():
    try:
        s.send(b"x")
        wrong("it can send")
    except BrokenPipeError:
        pass
