# How children ended that their parent has not waited for yet.
#
# expect: moves
import os
import resource
import signal
from state import same, turn

resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
children = {}
for end in [("exit", 7), ("kill", signal.SIGKILL), ("kill", signal.SIGSEGV), ("exit", 0)]:
    child = os.fork()
    if not child:
        os.kill(os.getpid(), end[1]) if end[0] == "kill" else os._exit(end[1])
    children[child] = (os.CLD_EXITED if end[0] == "exit" else os.CLD_KILLED, end[1])
for child in children:
    os.waitid(os.P_PID, child, os.WEXITED | os.WNOWAIT)
while turn():
    for child, end in children.items():
        found = os.waitid(os.P_PID, child, os.WEXITED | os.WNOHANG | os.WNOWAIT)
        same("the end of a child", found and (found.si_code, found.si_status), end)
