# An epoll set that watches a file whose descriptor was closed, and which a duplicate keeps open.
#
# expect: moves
import os, select
from state import same, turn

read, write = os.pipe()
epoll = select.epoll()
epoll.register(read, select.EPOLLIN)
kept = os.dup(read)
os.close(read)
while turn():
    os.write(write, b"x")
    same("the events, under the closed number", epoll.poll(1), [(read, select.EPOLLIN)])
    os.read(kept, 1)
