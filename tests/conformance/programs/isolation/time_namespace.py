# A time namespace of its own for its children.
#
# expect: moves
# as: root
import ctypes
import os
import time
from pathlib import Path

from state import same, turn

libc = ctypes.CDLL(None)
offsets = Path("/proc/self/timens_offsets")
same("unshare", libc.unshare(0x80), 0)
_, seconds, nanoseconds = offsets.read_text().split()[:3]
offsets.write_text(f"monotonic {int(seconds) + 7000} {nanoseconds}")
began = time.monotonic()
while turn():
    if not (child := os.fork()):
        os._exit(int(time.monotonic() - began) // 1000)
    same("the clock of a child", os.waitpid(child, 0)[1] >> 8, 7)
    same("its own clock", (time.monotonic() - began) // 1000, 0)
