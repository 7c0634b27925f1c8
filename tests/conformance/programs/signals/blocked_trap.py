# SIGTRAP, which debuggers use, is blocked and pending.
#
# expect: moves
import os, signal
from state import same, turn

signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTRAP])
os.kill(os.getpid(), signal.SIGTRAP)
while turn():
    same("the pending signals", signal.sigpending(), {signal.SIGTRAP})
    same("the blocked signals", signal.pthread_sigmask(signal.SIG_BLOCK, []), {signal.SIGTRAP})
