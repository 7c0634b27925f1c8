# Two descriptors of one description (dup(2)) share an offset; a file opened twice has two.
#
# expect: moves
import os
from state import same, turn

one = os.open("text", os.O_RDWR | os.O_CREAT, 0o600)
os.write(one, bytes(range(256)))
two, own = os.dup(one), os.open("text", os.O_RDONLY)
at = 0
while turn():
    at = (at + 7) % 250
    os.lseek(one, at, os.SEEK_SET)
    same("what the duplicate reads", os.read(two, 1), bytes([at]))
    same("the offset of both", os.lseek(one, 0, os.SEEK_CUR), at + 1)
    same("the offset of the other description", os.lseek(own, 0, os.SEEK_CUR), 0)
