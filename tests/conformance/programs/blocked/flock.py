# flock(2) that waits for a lock which the same process holds by another descriptor.
#
# expect: moves
import fcntl, os
from state import blocked, turn

holder = os.open("lock", os.O_RDWR | os.O_CREAT, 0o600)
fcntl.flock(holder, fcntl.LOCK_EX)
waiter = os.open("lock", os.O_RDWR)
still = blocked(lambda: fcntl.flock(waiter, fcntl.LOCK_EX))
while turn():
    still()
