# A child that lives long: it is made at one node, and waited for at another.
#
# expect: moves
# with: tree
import os, time
from state import same, turn

child, number = None, 0
while turn():
    if child is None:
        number += 1
        if not (child := os.fork()):
            time.sleep(3)
            os._exit(number % 100)
    else:
        pid, status = os.waitpid(child, os.WNOHANG)
        if pid:
            same("its exit code", os.waitstatus_to_exitcode(status), number % 100)
            child = None
