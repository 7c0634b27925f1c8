# A child in a process group of its own, and one in its brother's.
#
# expect: moves
import os
import time
from state import same, turn


def child(group):
    pid = os.fork()
    if not pid:
        while True:
            time.sleep(1)
    os.setpgid(pid, group)
    return pid


own = (os.getppid(), os.getpgrp(), os.getsid(0))
leader = child(0)
member = child(leader)
while turn():
    same("the parent, group and session", (os.getppid(), os.getpgrp(), os.getsid(0)), own)
    same("the leader's group", os.getpgid(leader), leader)
    same("the member's group", os.getpgid(member), leader)
    same("the member's session", os.getsid(member), own[2])
