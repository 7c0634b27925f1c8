# fcntl(2) that waits for a lock which its parent holds (F_SETLKW).
#
# expect: moves
# with: own files
# with: tree
import fcntl, os, time
from state import same, turn

file = os.open("lock", os.O_RDWR | os.O_CREAT, 0o600)
fcntl.lockf(file, fcntl.LOCK_EX)
if not (child := os.fork()):
    fcntl.lockf(os.open("lock", os.O_RDWR), fcntl.LOCK_EX)
    os._exit(7)
while turn():
    same("the child that waits for the lock", os.waitpid(child, os.WNOHANG), (0, 0))
