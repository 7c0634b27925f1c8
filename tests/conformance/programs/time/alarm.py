# An alarm(2) that is far away.
#
# expect: moves
import signal
from state import turn, wrong

signal.alarm(1000)
while turn():
    left = signal.alarm(1000)
    if not 900 <= left <= 1000:
        wrong(f"there are {left} s left")
