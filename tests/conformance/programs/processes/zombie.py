# A child that has ended and was not waited for yet.
#
# expect: moves
import os
from state import same, turn

if not (child := os.fork()):
    os._exit(33)
os.waitid(os.P_PID, child, os.WEXITED | os.WNOWAIT)
while turn():
    info = os.waitid(os.P_PID, child, os.WEXITED | os.WNOWAIT | os.WNOHANG)
    same("its status", info and (info.si_pid, info.si_status), (child, 33))
