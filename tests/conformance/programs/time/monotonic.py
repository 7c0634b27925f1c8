# The clocks: none goes back, and none jumps.
#
# expect: moves
import time
from state import turn, wrong

clocks = {name: getattr(time, name) for name in ("CLOCK_MONOTONIC", "CLOCK_BOOTTIME", "CLOCK_REALTIME", "CLOCK_MONOTONIC_RAW")}
last = {name: time.clock_gettime(clock) for name, clock in clocks.items()}
while turn():
    for name, clock in clocks.items():
        now = time.clock_gettime(clock)
        if not 0 <= now - last[name] < 30:
            wrong(f"{name} went from {last[name]} to {now}")
        last[name] = now
