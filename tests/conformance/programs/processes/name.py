# The names that ps shows: the command line, which a program may overwrite, and comm.
#
# expect: moves
import ctypes
from state import same, turn

libc = ctypes.CDLL(None)
libc.prctl(15, b"renamed", 0, 0, 0)
before = open("/proc/self/cmdline").read(), open("/proc/self/environ").read()
while turn():
    same("comm", open("/proc/self/comm").read(), "renamed\n")
    same("command line and environment", (open("/proc/self/cmdline").read(), open("/proc/self/environ").read()), before)
