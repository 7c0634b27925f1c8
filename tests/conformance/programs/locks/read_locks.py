# Several read locks on parts of a file, of which one becomes a write lock.
#
# expect: moves
# with: own files
import fcntl, os, struct
from state import same, turn

file = os.open("lock", os.O_RDWR | os.O_CREAT, 0o600)
for start in (0, 20, 40):
    fcntl.lockf(file, fcntl.LOCK_SH, 10, start)
fcntl.lockf(file, fcntl.LOCK_EX, 5, 22)
other = os.open("lock", os.O_RDWR)  # never closed: that would release the locks of the process


def found(start):
    """What stands in the way of a write lock there, for somebody else: kind, start, length."""
    asked = struct.pack("hhqqi4x", fcntl.F_WRLCK, 0, start, 1, 0)
    answer = struct.unpack("hhqqi4x", fcntl.fcntl(other, 36, asked))  # F_OFD_GETLK
    return answer[0], answer[2], answer[3]


before = [found(start) for start in (5, 15, 21, 23, 28, 45)]
while turn():
    same("the locks", [found(start) for start in (5, 15, 21, 23, 28, 45)], before)
