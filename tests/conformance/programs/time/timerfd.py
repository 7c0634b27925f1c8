# A timer of timerfd_create(2) that ticks: a move loses no tick.
#
# expect: moves
import ctypes, os, struct, time
from state import turn, wrong

libc = ctypes.CDLL(None, use_errno=True)
timer = libc.timerfd_create(time.CLOCK_MONOTONIC, os.O_NONBLOCK)
start = time.monotonic()
libc.timerfd_settime(timer, 0, struct.pack("4q", 0, 20_000_000, 0, 20_000_000), None)
started = time.monotonic()
ticks = 0
while turn():
    least = (time.monotonic() - started) / 0.02
    try:
        ticks += struct.unpack("Q", os.read(timer, 8))[0]
    except BlockingIOError:
        pass
    most = (time.monotonic() - start) / 0.02
    if not least - 2 <= ticks <= most + 2:
        wrong(f"{ticks} ticks, where {least} to {most} are due")
