# The program's own file, open by /proc/self/exe.
#
# expect: moves
import os
from state import same, turn

file = os.open("/proc/self/exe", os.O_RDONLY)
while turn():
    same("its beginning", os.pread(file, 4, 0), b"\x7fELF")
    same("its name", os.readlink(f"/proc/self/fd/{file}"), os.readlink("/proc/self/exe"))
