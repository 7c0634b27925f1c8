# A lock of flock(2): nobody else gets it.
#
# expect: moves
import fcntl, os
from state import turn, wrong

file = os.open("lock", os.O_RDWR | os.O_CREAT, 0o600)
fcntl.flock(file, fcntl.LOCK_EX)
while turn():
    other = os.open("lock", os.O_RDWR)
    try:
        fcntl.flock(other, fcntl.LOCK_EX | fcntl.LOCK_NB)
        wrong("another gets the lock, too")
    except BlockingIOError:
        pass
    os.close(other)
