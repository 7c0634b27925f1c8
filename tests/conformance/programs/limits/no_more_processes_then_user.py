# A process that was over its RLIMIT_NPROC when it changed its user, and may execute no program since.
#
# expect: refused: RLIMIT_NPROC
# as: root
import os
import resource
import signal

from state import same, turn

USER = 4321
if not (child := os.fork()):
    os.setuid(USER)
    os.kill(os.getpid(), signal.SIGSTOP)
    os._exit(0)
# The kernel counts only the user's other tasks at the change.
os.waitpid(child, os.WUNTRACED)
resource.setrlimit(resource.RLIMIT_NPROC, (0, 0))
os.setuid(USER)
os.kill(child, signal.SIGKILL)
os.waitpid(child, 0)
while turn():
    same("the limit", resource.getrlimit(resource.RLIMIT_NPROC), (0, 0))
