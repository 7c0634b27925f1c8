# A stopped child: its parent sees the stop once, and continues it.
#
# expect: moves
# with: tree
import os, signal
from state import same, turn

if not (child := os.fork()):
    while True:
        signal.pause()
while number := turn():
    if number % 8 == 1:
        os.kill(child, signal.SIGSTOP)
        pid, status = os.waitpid(child, os.WUNTRACED)
        same("how it stopped", os.WSTOPSIG(status), signal.SIGSTOP)
    elif number % 8 == 0:
        os.kill(child, signal.SIGCONT)
        pid, status = os.waitpid(child, os.WCONTINUED)
        same("it continues", os.WIFCONTINUED(status), True)
    else:
        same("nothing else happens", os.waitpid(child, os.WUNTRACED | os.WCONTINUED | os.WNOHANG), (0, 0))
