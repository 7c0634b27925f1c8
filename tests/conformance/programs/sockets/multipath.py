# Multipath TCP: a nest's programs are refused it, and use TCP instead.
#
# expect: forbidden in a nest
import contextlib
import socket

from state import turn, wrong

while turn():
    with contextlib.suppress(OSError), socket.socket(proto=262):
        wrong("it gets such a socket")
