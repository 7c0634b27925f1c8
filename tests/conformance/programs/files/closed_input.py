# Descriptor 0 is closed, so that the next open(2) gets it.
#
# expect: moves
import os
from state import same, turn

os.close(0)
while turn():
    file = os.open("/dev/null", os.O_RDONLY)
    same("the next descriptor", file, 0)
    os.close(0)
