# posix_spawn(3) and vfork(2), again and again: for a moment, parent and child have one memory.
#
# expect: moves
# with: nobody
import os
from state import same, turn

while turn():
    child = os.posix_spawn("/bin/true", ["true"], os.environ)
    same("how the child ended", os.waitpid(child, 0), (child, 0))
