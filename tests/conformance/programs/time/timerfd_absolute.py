# A timerfd of the real-time clock that is set to a time of day.
#
# expect: moves
import ctypes, os, select, struct, time
from state import same, turn, wrong

libc = ctypes.CDLL(None, use_errno=True)
timer = libc.timerfd_create(time.CLOCK_REALTIME, os.O_NONBLOCK)
due = 0
while turn():
    if not due:
        due = time.time_ns() + 300_000_000
        libc.timerfd_settime(timer, 1, struct.pack("4q", 0, 0, due // 10**9, due % 10**9), None)
    ready, early = select.select([timer], [], [], 0)[0], time.time_ns() < due
    if ready and early:
        wrong("it is ready too early")
    if not ready and time.time_ns() > due + 5 * 10**9:
        wrong("it is late by more than 5 s")
    if ready:
        same("how many times it expired", struct.unpack("Q", os.read(timer, 8))[0], 1)
        due = 0
