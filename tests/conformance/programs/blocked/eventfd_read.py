# A read(2) of an eventfd that waits.
#
# expect: moves
import os
from state import blocked, turn

event = os.eventfd(0)
still = blocked(lambda: os.eventfd_read(event))
while turn():
    still()
