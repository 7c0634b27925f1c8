# The error of a connection that failed, which is read later (SO_ERROR).
#
# expect: moves
import errno, select, socket
from state import same, turn

# No other program of the suite gets this port, as it could get one that was free a moment ago.
address = ("127.0.0.1", 1)
while turn():
    s = socket.socket()
    s.setblocking(False)
    s.connect_ex(address)
    select.select([], [s], [], 20)
    same("the error", s.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR), errno.ECONNREFUSED)
    s.close()
