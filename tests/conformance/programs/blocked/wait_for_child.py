# waitpid(2) for a child that lives on.
#
# expect: moves
import os, signal
from state import blocked, turn

if not (child := os.fork()):
    while True:
        signal.pause()
still = blocked(lambda: os.waitpid(child, 0))
while turn():
    still()
