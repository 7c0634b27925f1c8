# open(2) of a named pipe that waits for the other side.
#
# expect: moves
import os
from state import blocked, turn

os.mkfifo("fifo")
still = blocked(lambda: os.open("fifo", os.O_RDONLY))
while turn():
    still()
