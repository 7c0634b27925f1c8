# Open files of /proc: those of the process itself are its own everywhere.
#
# expect: moves
import os
from state import same, turn

status, command = (os.open(f"/proc/self/{name}", os.O_RDONLY) for name in ("status", "cmdline"))
expected = os.pread(command, 1000, 0)
while turn():
    lines = dict(line.split(":\t", 1) for line in os.pread(status, 4000, 0).decode().splitlines() if ":\t" in line)
    same("the PID in /proc/self/status", int(lines["Pid"]), os.getpid())
    same("the command line", os.pread(command, 1000, 0), expected)
