"""shm_calls.py LOG: times calls on /dev/shm. Writes a line with each name and its microseconds to LOG, and then "done"."""
import fcntl
import multiprocessing
import os
import sys
import timeit
from collections.abc import Callable


def make(path: str) -> None:
    os.close(os.open(path, os.O_CREAT | os.O_EXCL | os.O_RDWR))
    os.unlink(path)


def lock(fd: int) -> None:
    fcntl.flock(fd, fcntl.LOCK_EX)
    fcntl.flock(fd, fcntl.LOCK_UN)


def main(log: str) -> None:
    os.mkdir("/dev/shm/own")
    fd, page, mib = os.open("/dev/shm/file", os.O_CREAT | os.O_RDWR), bytes(4096), bytes(1 << 20)
    calls: dict[str, Callable[[], object]] = {
        "write-4k": lambda: os.pwrite(fd, page, 0),
        "read-4k": lambda: os.pread(fd, len(page), 0),
        "write-1m": lambda: os.pwrite(fd, mib, 0),
        "read-1m": lambda: os.pread(fd, len(mib), 0),
        "open": lambda: os.close(os.open("/dev/shm/file", os.O_RDWR)),
        "make-private": lambda: make("/dev/shm/own/new"),
        "make-public": lambda: make("/dev/shm/new"),
        "python-lock": multiprocessing.Lock,
        "flock": lambda: lock(fd),
    }
    with open(log, "w", buffering=1) as lines:
        print("ready", file=lines)
        for name, call in calls.items():
            for seconds in timeit.repeat(call, number=100, repeat=7):
                print(name, seconds * 1e4, file=lines)
        print("done", file=lines)


if __name__ == "__main__":
    main(sys.argv[1])
