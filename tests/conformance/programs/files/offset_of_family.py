# An offset that a parent shares with its child.
#
# expect: moves
# with: tree
import os
from state import same, turn

file = os.open("text", os.O_RDWR | os.O_CREAT, 0o600)
os.write(file, bytes(range(200)))
to_child, order = os.pipe()
answer, from_child = os.pipe()
if not os.fork():
    while os.read(to_child, 1):
        os.write(from_child, os.read(file, 1))
    os._exit(0)
at = 0
while turn():
    at = (at + 7) % 190
    os.lseek(file, at, os.SEEK_SET)
    os.write(order, b"x")
    same("what the child reads", os.read(answer, 1), bytes([at]))
    same("the offset", os.lseek(file, 0, os.SEEK_CUR), at + 1)
