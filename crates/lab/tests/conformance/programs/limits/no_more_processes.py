# A process that has forbidden itself further processes (RLIMIT_NPROC).
#
# expect: refused: RLIMIT_NPROC
import os
import resource

from state import same, turn

if os.getuid() == 0:
    os.setuid(1234)
resource.setrlimit(resource.RLIMIT_NPROC, (0, 0))
while turn():
    same("the limit", resource.getrlimit(resource.RLIMIT_NPROC), (0, 0))
