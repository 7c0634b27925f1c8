# Interval timers (setitimer(2)): of real time, and of the processor time.
#
# expect: moves
import signal, time
from state import turn, wrong

ticks = 0


def tick(*_):
    global ticks
    ticks += 1


signal.signal(signal.SIGALRM, tick)
signal.setitimer(signal.ITIMER_REAL, 0.02, 0.02)
signal.setitimer(signal.ITIMER_VIRTUAL, 1000, 5)
seen = 0
last = time.monotonic()
while turn():
    if ticks == seen and time.monotonic() - last > 5:
        wrong("the timer has stopped")
    if ticks > seen:
        seen, last = ticks, time.monotonic()
    left, interval = signal.getitimer(signal.ITIMER_VIRTUAL)
    if not (900 < left < 1001 and interval == 5):
        wrong(f"the timer of processor time: {left}, {interval}")
