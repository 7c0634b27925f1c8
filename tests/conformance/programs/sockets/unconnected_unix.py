# A unix socket that was never connected.
#
# expect: moves
import socket
from state import turn, wrong

s = socket.socket(socket.AF_UNIX)
while turn():
    try:
        wrong(f"it has a peer: {s.getpeername()}")
    except OSError:
        pass
