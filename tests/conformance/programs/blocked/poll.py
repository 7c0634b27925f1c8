# poll(2) and select(2) that wait for a pipe.
#
# expect: moves
import os, select
from state import blocked, turn

read, _ = os.pipe()
poll = select.poll()
poll.register(read)
checks = [blocked(poll.poll), blocked(lambda: select.select([read], [], []))]
while turn():
    for still in checks:
        still()
