# TCP connections that both sides have shut, with their last peers (SO_PEERNAME) and SO_NO_CHECK.
#
# expect: moves
import socket

from state import same, turn

SO_NO_CHECK, SO_PEERNAME = 11, 28
ends = []
for family, host, length in [(socket.AF_INET, "127.0.0.1", 16), (socket.AF_INET6, "::1", 28)]:
    with socket.create_server((host, 0), family=family) as listener:
        pair = socket.create_connection(listener.getsockname()[:2]), listener.accept()[0]
    for end in pair:
        end.setsockopt(socket.SOL_SOCKET, SO_NO_CHECK, 1)
        end.shutdown(socket.SHUT_WR)
        ends.append((end, length))


def peers():
    return [end.getsockopt(socket.SOL_SOCKET, SO_PEERNAME, length) for end, length in ends]


before = peers()
while turn():
    same("the peers", peers(), before)
    same("SO_NO_CHECK", [end.getsockopt(socket.SOL_SOCKET, SO_NO_CHECK) for end, _ in ends], [1] * 4)
    same("what comes", [end.recv(1) for end, _ in ends], [b""] * 4)
