# The processors that a process may use (sched_setaffinity(2)).
#
# expect: moves
import os
from state import same, turn

last = {max(os.sched_getaffinity(0))}
os.sched_setaffinity(0, last)
while turn():
    same("the processors", os.sched_getaffinity(0), last)
