# The nice value of the session's group (/proc/PID/autogroup) and the badness (oom_score_adj).
#
# expect: moves
import os
import time
from state import same, turn

os.setsid() if os.getsid(0) != os.getpid() else None
with open("/proc/self/oom_score_adj", "w") as badness:
    badness.write("321")
groups = os.path.exists("/proc/self/autogroup")
if groups:
    # Of all ordinary users together, one may change it in a tenth of a second.
    while True:
        try:
            with open("/proc/self/autogroup", "w") as nice:
                nice.write("4")
            break
        except BlockingIOError:
            time.sleep(0.05)
while turn():
    same("the badness", open("/proc/self/oom_score_adj").read(), "321\n")
    if groups:
        same("the group's nice value", open("/proc/self/autogroup").read().split()[-1], "4")
