# A process that gets the orphans among its descendants (PR_SET_CHILD_SUBREAPER).
#
# expect: moves
# with: tree
import ctypes, os
from state import same, turn

ctypes.CDLL(None).prctl(36, 1, 0, 0, 0)
while number := turn():
    if not (child := os.fork()):
        if not os.fork():
            os._exit(number % 100)
        os._exit(0)
    statuses = dict(os.wait() for _ in range(2))
    same("the status of the child", statuses.pop(child, None), 0)
    same("the status of the orphan", [os.waitstatus_to_exitcode(s) for s in statuses.values()], [number % 100])
