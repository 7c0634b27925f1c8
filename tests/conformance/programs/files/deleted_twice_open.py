# A deleted file that was opened twice: what is written through one descriptor is read through the other.
#
# expect: moves
import os
from state import same, turn

one = os.open("gone", os.O_RDWR | os.O_CREAT, 0o600)
two = os.open("gone", os.O_RDONLY)
os.unlink("gone")
number = 0
while turn():
    number += 1
    os.pwrite(one, b"%09d" % number, 0)
    same("what the other descriptor reads", os.pread(two, 9, 0), b"%09d" % number)
