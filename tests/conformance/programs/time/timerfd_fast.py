# A timer of timerfd_create(2) that expires again before anybody can look at it.
#
# expect: moves
import ctypes
import os
import select
import struct
import time

from state import same, turn

libc = ctypes.CDLL(None, use_errno=True)
timer = libc.timerfd_create(time.CLOCK_MONOTONIC, 0)
libc.timerfd_settime(timer, 0, struct.pack("4q", 0, 1000, 0, 1000), None)
while turn():
    same("whether it has ticked", select.select([timer], [], [], 10)[0], [timer])
    os.read(timer, 8)
