# Blocked signals that are pending, and the mask that blocks them.
#
# expect: moves
import os, signal
from state import same, turn

both = {signal.SIGUSR1, signal.SIGRTMIN + 3}
signal.pthread_sigmask(signal.SIG_BLOCK, both)
for number in both:
    os.kill(os.getpid(), number)
while turn():
    same("the pending signals", signal.sigpending(), both)
    same("the blocked signals", signal.pthread_sigmask(signal.SIG_BLOCK, []), both)
