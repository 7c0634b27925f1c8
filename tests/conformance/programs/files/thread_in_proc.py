# Files in /proc that tell of the process itself and of one of its threads.
#
# expect: moves
import os
import threading
import time
from state import same, turn


def work():
    while True:
        time.sleep(0.01)


threading.Thread(target=work, daemon=True).start()
own, thread = os.getpid(), max(int(name) for name in os.listdir("/proc/self/task"))
schedule = os.open(f"/proc/{own}/task/{thread}/schedstat", os.O_RDONLY)
status = os.open("/proc/self/status", os.O_RDONLY)
maps = os.open("/proc/self/maps", os.O_RDONLY)
while turn():
    same("the fields of schedstat", len(os.pread(schedule, 100, 0).split()), 3)
    same("the PID in status", b"\nPid:\t%d\n" % own in os.pread(status, 4000, 0), True)
    same("the stack in maps", b"-" in os.pread(maps, 4000, 0), True)
