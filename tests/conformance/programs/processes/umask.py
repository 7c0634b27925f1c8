# The umask.
#
# expect: moves
import os
from state import same, turn

os.umask(0o027)
while turn():
    same("the umask", os.umask(0o027), 0o027)
