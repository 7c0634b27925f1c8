# SIGCHLD is ignored: children vanish when they end.
#
# expect: moves
import os, signal
from state import turn, wrong

signal.signal(signal.SIGCHLD, signal.SIG_IGN)
while turn():
    if not os.fork():
        os._exit(0)
    try:
        wrong(f"a child was left: {os.wait()}")
    except ChildProcessError:
        pass
