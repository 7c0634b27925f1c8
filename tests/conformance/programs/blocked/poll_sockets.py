# poll(2) that waits for a caller at a unix socket, or for an answer to connect(2).
#
# expect: moves
import select
import socket
import time

from state import blocked, same, turn

listener = socket.socket(socket.AF_UNIX)
listener.bind("socket")
listener.listen()
caller = socket.socket()
caller.setblocking(False)
caller.connect_ex(("192.0.2.1", 9))


def wait_for(s, events, timeout_ms):
    poll = select.poll()
    poll.register(s, events)
    return poll.poll(timeout_ms)


checks = [
    blocked(lambda: wait_for(listener, select.POLLIN, None)),
    blocked(lambda: wait_for(caller, select.POLLOUT, 3_600_000)),
]
while turn():
    began = time.monotonic()
    same("the events", wait_for(listener, select.POLLIN, 200), [])
    same("whether it has ended early", time.monotonic() - began < 0.2, False)
    for still in checks:
        still()
