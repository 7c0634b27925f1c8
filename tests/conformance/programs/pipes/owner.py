# The owner of a pipe, which may open it again by /proc/self/fd.
#
# expect: moves
import os
from state import same, turn

read, write = os.pipe()
before = os.fstat(read).st_uid, oct(os.fstat(read).st_mode)
while turn():
    same("its owner and mode", (os.fstat(read).st_uid, oct(os.fstat(read).st_mode)), before)
    again = os.open(f"/proc/self/fd/{write}", os.O_WRONLY)
    os.write(again, b"x")
    os.close(again)
    same("what comes", os.read(read, 10), b"x")
