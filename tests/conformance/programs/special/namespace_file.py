# A descriptor of a namespace that its process is in.
#
# expect: moves
import os
from state import same, turn

file = os.open("/proc/self/ns/uts", os.O_RDONLY)
while turn():
    same("the namespace", os.fstat(file).st_ino, os.stat("/proc/self/ns/uts").st_ino)
