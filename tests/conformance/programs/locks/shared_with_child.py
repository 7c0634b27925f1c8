# A lock of flock(2) that a parent and its child hold together.
#
# expect: moves
# with: tree
import fcntl, os, signal
from state import turn, wrong

file = os.open("lock", os.O_RDWR | os.O_CREAT, 0o600)
fcntl.flock(file, fcntl.LOCK_EX)
if not os.fork():
    while True:
        signal.pause()
os.close(file)
while turn():
    other = os.open("lock", os.O_RDWR)
    try:
        fcntl.flock(other, fcntl.LOCK_EX | fcntl.LOCK_NB)
        wrong("another gets the lock that the child holds")
    except BlockingIOError:
        pass
    os.close(other)
