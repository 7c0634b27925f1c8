# A file opened with O_APPEND: each write goes to its end, wherever the offset is.
#
# expect: moves
import os
from state import same, turn

file = os.open("log", os.O_RDWR | os.O_CREAT | os.O_APPEND, 0o600)
other = os.open("log", os.O_WRONLY | os.O_APPEND)
count = 0
while turn():
    os.lseek(file, 0, os.SEEK_SET)
    os.write(file, b"a")
    os.write(other, b"b")
    count += 1
    same("the file", os.pread(file, 1 << 20, 0), b"ab" * count)
