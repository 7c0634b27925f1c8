# Anonymous memory that a parent shares with its child.
#
# expect: moves
# with: tree
import mmap, os, time
from state import same, turn

memory = mmap.mmap(-1, 8192)
if not os.fork():
    while True:
        memory[4096] = memory[0]
        time.sleep(0.001)
while number := turn():
    memory[0] = number % 256
    deadline = time.monotonic() + 20
    while memory[4096] != number % 256 and time.monotonic() < deadline:
        time.sleep(0.001)
    same("what the child wrote", memory[4096], number % 256)
