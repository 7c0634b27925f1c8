# The nice value.
#
# expect: moves
import os
from state import same, turn

os.nice(7)
while turn():
    same("the nice value", os.getpriority(os.PRIO_PROCESS, 0), 7)
