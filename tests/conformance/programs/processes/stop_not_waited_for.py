# A child's stop that its parent has not waited for yet.
#
# expect: moves
import os
import signal
import time
from state import same, turn

child = os.fork()
if not child:
    while True:
        time.sleep(1)
os.kill(child, signal.SIGSTOP)
os.waitid(os.P_PID, child, os.WSTOPPED | os.WNOWAIT)
while turn():
    found = os.waitid(os.P_PID, child, os.WSTOPPED | os.WNOHANG | os.WNOWAIT)
    same("the stop", found and (found.si_pid, found.si_code, found.si_status), (child, os.CLD_STOPPED, signal.SIGSTOP))
