# An epoll set: level-triggered, edge-triggered and one-shot.
#
# expect: moves
import os, select
from state import same, turn

pipes = {name: os.pipe() for name in ("level", "edge", "once")}
names = {read: name for name, (read, _) in pipes.items()}
modes = dict(level=0, edge=select.EPOLLET, once=select.EPOLLONESHOT)
epoll = select.epoll()
for name, (read, write) in pipes.items():
    epoll.register(read, select.EPOLLIN | modes[name])
    os.write(write, b"x")


def ready():
    return {names[file] for file, _ in epoll.poll(0)}


same("who is ready at first", ready(), {"level", "edge", "once"})
while turn():
    # Another event of an edge may come without new data (epoll(7)); none may be missing.
    same("who is ready without new data", ready() - {"edge"}, {"level"})
    for _, write in pipes.values():
        os.write(write, b"x")
    same("who is ready with new data", ready(), {"level", "edge"})
