# Pidfds of children that have ended and were waited for.
#
# expect: moves
import fcntl
import os
import select
import signal
import struct

from state import same, turn, wrong

PIDFD_GET_INFO = 0xC040FF0B
PIDFD_INFO_EXIT = 8


def reaped(end):
    if not (child := os.fork()):
        end()
    file = os.pidfd_open(child)
    os.waitpid(child, 0)
    return file


def status(file):
    """None before Linux 6.15."""
    try:
        return struct.unpack("60xi", fcntl.ioctl(file, PIDFD_GET_INFO, struct.pack("Q56x", PIDFD_INFO_EXIT)))[0]
    except OSError:
        return None


files = [reaped(lambda: os._exit(7)), reaped(lambda: os.kill(os.getpid(), signal.SIGTERM))]
statuses = [status(file) for file in files]
while turn():
    same("which have ended", select.select(files, [], [], 0)[0], files)
    same("how they have ended", [status(file) for file in files], statuses)
    try:
        signal.pidfd_send_signal(files[0], signal.SIGCONT)
        wrong("a signal was sent")
    except ProcessLookupError:
        pass
