# A write(2) to a full pipe: no byte is lost or written twice.
#
# expect: moves
import os, threading
from state import same, turn

read, write = os.pipe()
data = bytes(range(251)) * 1000


def writer():
    while True:
        os.write(write, data)


threading.Thread(target=writer, daemon=True).start()
at = 0
while turn():
    part = os.read(read, 5000)
    same("the bytes that come", part == (data * 2)[at:at + len(part)], True)
    at = (at + len(part)) % len(data)
