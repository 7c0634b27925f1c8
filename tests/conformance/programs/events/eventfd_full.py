# A write to an eventfd whose counter is at its limit waits.
#
# expect: moves
import os
from state import blocked, turn

event = os.eventfd(0)
os.eventfd_write(event, 2**64 - 2)
still = blocked(lambda: os.eventfd_write(event, 1))
while turn():
    still()
