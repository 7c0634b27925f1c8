# A TCP connection that is being made, to an address that does not answer.
#
# expect: moves
import select, socket
from state import same, turn

s = socket.socket()
s.setblocking(False)
s.connect_ex(("192.0.2.1", 9))
while turn():
    same("an answer", select.select([], [s], [], 0)[1], [])
