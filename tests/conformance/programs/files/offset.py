# A file's offset, and what was written at it.
#
# expect: moves
import os
from state import same, turn

file = os.open("numbers", os.O_RDWR | os.O_CREAT, 0o600)
line = 0
while turn():
    same("the offset", os.lseek(file, 0, os.SEEK_CUR), 8 * line)
    os.write(file, b"%07d\n" % line)
    line += 1
    text = os.pread(file, 8 * line, 0)
    same("the lines", text, b"".join(b"%07d\n" % n for n in range(line)))
