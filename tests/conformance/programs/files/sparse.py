# A file with holes.
#
# expect: moves
import os
from state import same, turn

file = os.open("holes", os.O_RDWR | os.O_CREAT, 0o600)
os.pwrite(file, b"end", 1 << 30)
while turn():
    same("where data begins", os.lseek(file, 0, os.SEEK_DATA), 1 << 30)
    same("its size", os.fstat(file).st_size, (1 << 30) + 3)
