# Children that live and end, and the status with which each ended.
#
# expect: moves
import os
from state import same, turn

code = 0
while turn():
    code = (code + 1) % 100
    child = os.fork()
    if not child:
        os._exit(code)
    pid, status = os.waitpid(child, 0)
    same("the child that was waited for", pid, child)
    same("its exit code", os.waitstatus_to_exitcode(status), code)
