# A file of /proc that was read in part, and stays open.
#
# expect: moves
import os

from state import same, turn

kept = os.open("/proc/meminfo", os.O_RDONLY)
os.read(kept, 8)
while turn():
    same("its position", os.lseek(kept, 0, os.SEEK_CUR), 8)
