# An exclusive lock on a file with content.
#
# expect: refused: an exclusive lock on a shared file system
# with: shared files
import fcntl
import os

from state import turn, wrong

file = os.open("store", os.O_RDWR | os.O_CREAT, 0o600)
os.write(file, b"content")
fcntl.flock(file, fcntl.LOCK_EX)
while turn():
    other = os.open("store", os.O_RDWR)
    try:
        fcntl.flock(other, fcntl.LOCK_SH | fcntl.LOCK_NB)
        wrong("another gets the lock, too")
    except BlockingIOError:
        pass
    os.close(other)
