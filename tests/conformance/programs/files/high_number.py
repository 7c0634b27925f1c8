# Descriptors with high numbers, and gaps between them.
#
# expect: moves
import os, resource
from state import same, turn

resource.setrlimit(resource.RLIMIT_NOFILE, (1024, 1024))
for number in (100, 500, 1023):
    os.dup2(os.open("/dev/null", os.O_RDWR), number)
expected = os.listdir("/proc/self/fd")
while turn():
    same("the open descriptors", os.listdir("/proc/self/fd"), expected)
