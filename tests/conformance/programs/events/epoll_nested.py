# An epoll set inside another.
#
# expect: moves
import os, select
from state import same, turn

read, write = os.pipe()
inner, outer = select.epoll(), select.epoll()
inner.register(read, select.EPOLLIN)
outer.register(inner.fileno(), select.EPOLLIN)
while turn():
    same("the events before", outer.poll(0), [])
    os.write(write, b"x")
    same("the events of the outer set", outer.poll(1), [(inner.fileno(), select.EPOLLIN)])
    same("the events of the inner set", inner.poll(0), [(read, select.EPOLLIN)])
    os.read(read, 1)
