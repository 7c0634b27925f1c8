# A TCP socket that is bound, and neither listens nor is connected.
#
# expect: moves
import socket
from state import same, turn

bound, fresh = socket.socket(), socket.socket()
bound.bind(("127.0.0.1", 0))
address = bound.getsockname()
fresh.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
while turn():
    same("its address", bound.getsockname(), address)
    same("an option of the one without address", fresh.getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY), 1)
