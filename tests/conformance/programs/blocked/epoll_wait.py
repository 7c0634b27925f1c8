# epoll_wait(2) that waits for a socket.
#
# expect: moves
import select, socket
from state import blocked, turn

one, other = socket.socketpair()
epoll = select.epoll()
epoll.register(one, select.EPOLLIN)
still = blocked(epoll.poll)
while turn():
    still()
