# Real-time scheduling (SCHED_FIFO, SCHED_RR).
#
# expect: moves
# as: root
import os
from state import same, turn

os.sched_setscheduler(0, os.SCHED_RR | os.SCHED_RESET_ON_FORK, os.sched_param(3))
while turn():
    same("the policy", os.sched_getscheduler(0), os.SCHED_RR | os.SCHED_RESET_ON_FORK)
    same("the priority", os.sched_getparam(0).sched_priority, 3)
