# A pipe whose writer has closed it: the reader gets the rest, then the end.
#
# expect: moves
import os
from state import same, turn

read, write = os.pipe()
os.write(write, b"x" * 60000)
os.close(write)
left = 60000
while turn():
    same("what is left", len(os.read(read, 100)), min(left, 100))
    left = max(left - 100, 0)
