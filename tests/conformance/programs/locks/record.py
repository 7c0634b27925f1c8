# A lock of fcntl(2) on a part of a file.
#
# expect: moves
# with: own files
import fcntl, os
from state import same, turn

file = os.open("lock", os.O_RDWR | os.O_CREAT, 0o600)
fcntl.lockf(file, fcntl.LOCK_EX, 10, 100)


def free(start):
    try:
        fcntl.lockf(os.open("lock", os.O_RDWR), fcntl.LOCK_EX | fcntl.LOCK_NB, 10, start)
        return 1
    except OSError:
        return 0


while turn():
    if not (child := os.fork()):
        os._exit(free(100) + 2 * free(200))
    same("which parts a child can lock", os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]), 2)
