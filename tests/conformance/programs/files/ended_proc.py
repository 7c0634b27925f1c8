# The `stat`, `statm` or `status` in /proc of a process that has ended, at its start.
#
# expect: moves
import os
from state import same, turn

child = os.fork()
if child == 0:
    os._exit(0)
file = os.open(f"/proc/{child}/stat", os.O_RDONLY)
os.waitpid(child, 0)
while turn():
    try:
        os.pread(file, 10, 0)
        same("reading it", "possible", "an error")
    except ProcessLookupError:
        pass
