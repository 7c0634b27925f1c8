# SIGCHLD with the child's number and its status.
#
# expect: moves
import os, signal
from state import same, turn

signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGCHLD])
while number := turn():
    if not (child := os.fork()):
        os._exit(number % 100)
    info = signal.sigtimedwait([signal.SIGCHLD], 30)
    same("who ended, and how", info and (info.si_pid, info.si_status), (child, number % 100))
    os.waitpid(child, 0)
