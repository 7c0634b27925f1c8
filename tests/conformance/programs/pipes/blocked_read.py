# A read(2) of a pipe that waits while the process moves: it neither fails nor returns early.
#
# expect: moves
import os, threading
from state import same, turn

read, write = os.pipe()
got = []


def reader():
    while True:
        got.append(os.read(read, 100))


threading.Thread(target=reader, daemon=True).start()
count = 0
while number := turn():
    same("what has been read", got, [b"%d" % n for n in range(count)])
    if number % 40 == 0:
        os.write(write, b"%d" % count)
        count += 1
        while len(got) < count:
            os.sched_yield()
