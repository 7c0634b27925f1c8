# A process in a session whose leader has ended, left to a subreaper that is in another session.
#
# expect: moves
# with: tree
import ctypes
import os
import time
from state import same, turn

PR_SET_CHILD_SUBREAPER, PR_GET_CHILD_SUBREAPER = 36, 37
libc = ctypes.CDLL(None)


def daemon():
    """Forks a leader of a session, which leaves its child to us."""
    there, here = os.pipe()
    leader = os.fork()
    if not leader:
        os.setsid()
        child = os.fork()
        if not child:
            os.close(there)
            os.close(here)
            while True:
                time.sleep(1)
        os.write(here, b"%d" % child)
        os._exit(0)
    child = int(os.read(there, 20))
    os.close(there)
    os.close(here)
    os.waitpid(leader, 0)
    return leader, child


libc.prctl(PR_SET_CHILD_SUBREAPER, 1)
leader, kept = daemon()
while turn():
    value = ctypes.c_int()
    libc.prctl(PR_GET_CHILD_SUBREAPER, ctypes.byref(value))
    same("the setting", value.value, 1)
    same("the session", os.getsid(kept), leader)
    same("a wait for who was left to it", os.waitpid(kept, os.WNOHANG), (0, 0))
