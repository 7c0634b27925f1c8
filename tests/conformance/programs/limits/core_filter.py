# What a core dump holds (coredump_filter).
#
# expect: moves
from state import same, turn

open("/proc/self/coredump_filter", "w").write("0x11")
while turn():
    same("the filter", open("/proc/self/coredump_filter").read(), "00000011\n")
