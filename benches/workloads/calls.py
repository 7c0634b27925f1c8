"""calls.py LOG KIND: times a call that dunlin answers. Writes "ready", and "sample MICROSECONDS UNIX_MS" for each batch."""
import ctypes
import fcntl
import functools
import mmap
import multiprocessing
import os
import sys
import threading
import time
from collections.abc import Callable

BATCH = 200


def queue() -> Callable[[], object]:
    """One send and one receive on a POSIX message queue of this node."""
    libc, name, into = ctypes.CDLL(None), f"/bench-{os.getpid()}".encode(), ctypes.create_string_buffer(8192)
    number = libc.mq_open(name, os.O_RDWR | os.O_CREAT, 0o600, None)
    libc.mq_unlink(name)

    def both() -> None:
        if libc.mq_send(number, b"x", 1, 0) != 0 or libc.mq_receive(number, into, len(into), None) != 1:
            sys.exit("calls.py: the queue does not work")

    return both


def shell() -> None:
    """Starts a shell that forks once, and so waits for an escort."""
    if os.waitpid(os.posix_spawn("/bin/dash", ["dash", "-c", "(:); :"], {}), 0)[1] != 0:
        sys.exit("calls.py: the shell has failed")


def watch() -> Callable[[], object]:
    """Sets the mask of a watch of inotify."""
    libc = ctypes.CDLL(None)
    instance = libc.inotify_init()
    return lambda: libc.inotify_add_watch(instance, b"/", 2)


def copy() -> Callable[[], object]:
    """Reads a word of this process by process_vm_readv(2)."""
    call, span, pid = ctypes.CDLL(None).process_vm_readv, (ctypes.c_long * 2)(0, 8), os.getpid()
    span[0] = ctypes.addressof(span)
    return lambda: call(pid, span, 1, span, 1, 0)


def lease() -> Callable[[], object]:
    """Takes a lease, and releases it."""
    file = os.open(__file__, os.O_RDONLY)
    return lambda: [fcntl.fcntl(file, fcntl.F_SETLEASE, kind) for kind in (fcntl.F_RDLCK, fcntl.F_UNLCK)]


def rules() -> Callable[[], object]:
    """Starts a thread that forbids itself to execute files, by Landlock."""
    call, create, restrict = ctypes.CDLL(None).syscall, 444, 446
    if (ruleset := call(create, ctypes.byref(ctypes.c_long(1)), 8, 0)) < 0:
        sys.exit("calls.py: this kernel has no Landlock")

    def confine() -> None:
        thread = threading.Thread(target=call, args=(restrict, ruleset, 0))
        thread.start()
        thread.join()

    return confine


def main(path: str, kind: str) -> None:
    others: dict[str, Callable[[], object]] = {"shell": shell, "lock": multiprocessing.Lock, "group": lambda: os.kill(0, 0)}
    # The first setsid(2) makes the later ones fail, after their way through init.
    others["session"] = ctypes.CDLL(None).setsid
    others["reaper"] = functools.partial(ctypes.CDLL(None).prctl, 36, 1, 0, 0, 0)
    others["holder"] = functools.partial(fcntl.fcntl, os.open(__file__, os.O_RDONLY), fcntl.F_GETLK, bytes(32))
    others["regroup"] = functools.partial(ctypes.CDLL(None).setpgid, os.getpid(), os.getpgrp())
    others["death"] = functools.partial(ctypes.CDLL(None).prctl, 1, 15, 0, 0, 0)
    others["wipe"] = functools.partial(mmap.mmap(-1, 4096, mmap.MAP_PRIVATE).madvise, 18)
    large = os.memfd_create("large")
    os.ftruncate(large, 32 << 20)
    others["map"] = lambda: mmap.mmap(large, 0, mmap.MAP_PRIVATE).close()
    call = others[kind] if kind in others else {"queue": queue, "watch": watch, "copy": copy, "lease": lease, "rules": rules}[kind]()
    with open(path, "w", buffering=1) as log:
        print("ready", file=log)
        while True:
            began = time.perf_counter()
            for _ in range(BATCH):
                call()
            print(f"sample {(time.perf_counter() - began) * 1e6 / BATCH:.2f} {time.time() * 1e3:.3f}", file=log)


if __name__ == "__main__":
    main(*sys.argv[1:])
