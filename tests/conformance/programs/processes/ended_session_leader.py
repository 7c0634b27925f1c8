# A child that has started a daemon in its own session, has ended, and was not waited for.
#
# expect: refused: is still in its session
import os
import select

from state import same, turn

ends, alive = os.pipe()
if not (child := os.fork()):
    os.setsid()
    if not os.fork():
        os.close(alive)
        select.select([ends], [], [])
    os._exit(7)
os.close(ends)
while turn():
    same("the child's exit code", os.waitid(os.P_PID, child, os.WEXITED | os.WNOWAIT).si_status, 7)
