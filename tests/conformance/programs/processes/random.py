# Random numbers of the kernel: two processes never get the same.
#
# expect: moves
import os
from state import turn, wrong

seen = set()
while turn():
    number = os.getrandom(16)
    if number in seen:
        wrong("the same random number came twice")
    seen.add(number)
