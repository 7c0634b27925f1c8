# A pidfd of a child: it tells its end and carries signals.
#
# expect: moves
# with: tree
import os, select, signal
from state import same, turn


def start():
    if not (child := os.fork()):
        while True:
            signal.pause()
    return child, os.pidfd_open(child)


child, file = start()
while number := turn():
    same("whether the living child has ended", select.select([file], [], [], 0)[0], [])
    if number % 60 == 0:
        signal.pidfd_send_signal(file, signal.SIGTERM)
        same("whether it has ended", select.select([file], [], [], 20)[0], [file])
        same("how it ended", os.waitpid(child, 0), (child, signal.SIGTERM))
        os.close(file)
        child, file = start()
