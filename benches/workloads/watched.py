"""watched.py COUNT: prints three medians in microseconds, of work in /var/tmp.

They are: a write with the wait for its event of inotify, a new watch with its removal, and the open and close of a named pipe.
"""

import ctypes
import os
import sys
import tempfile
import timeit
from statistics import median

IN_MODIFY = 2

os.chdir(tempfile.mkdtemp(dir="/var/tmp"))
os.mkfifo("pipe")
libc, log = ctypes.CDLL(None), os.open("log", os.O_WRONLY | os.O_CREAT)
instance = libc.inotify_init()
libc.inotify_add_watch(instance, b"log", IN_MODIFY)


def event() -> None:
    """The instance has no other event."""
    os.write(log, b"x")
    os.read(instance, 4096)


def watch() -> None:
    """Its IN_IGNORED stays unread."""
    if libc.inotify_rm_watch(instance, libc.inotify_add_watch(instance, b".", IN_MODIFY)):
        sys.exit("no watch")


def pipe() -> None:
    """It needs no partner."""
    os.close(os.open("pipe", os.O_RDWR))


print(*(median(timeit.repeat(work, number=1, repeat=int(sys.argv[1]))) * 1e6 for work in (event, watch, pipe)))
