"""Prints the value of each line of its input, or the name of its error. It needs only a small part of Python's library."""
import ctypes
import errno
import os
import signal
import sys
import threading
import time

libc = ctypes.CDLL(None, use_errno=True)


def call(number, *arguments):
    result = libc.syscall(number, *arguments)
    return errno.errorcode[ctypes.get_errno()] if result < 0 else result


def read(path):
    with open(path) as file:
        return file.read()


def write(path, text):
    with open(path, "a") as file:
        file.write(text)


def fork(*steps):
    """A child takes these steps, and sleeps."""
    ready, done = os.pipe()
    child = os.fork()
    if not child:
        for step in steps:
            step()
        os.write(done, b"1")
    os.close(done)
    if child:
        os.read(ready, 1)
    os.close(ready)
    while not child:
        time.sleep(1000)
    return child


def orphan():
    if os.fork():
        os._exit(0)


def family():
    """A thread, a waiting signal, groups and sessions with and without their leaders, and a zombie, which is returned."""
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1])
    os.kill(os.getpid(), signal.SIGUSR1)
    leader = fork(os.setpgrp)
    fork(lambda: os.setpgid(0, leader))
    fork(os.setsid, fork)
    os.waitpid(fork(os.setsid, orphan), 0)
    os.waitpid(fork(os.setpgrp, orphan), 0)
    zombie = fork(lambda: os._exit(7))
    os.waitid(os.P_PID, zombie, os.WEXITED | os.WNOWAIT)
    threading.Thread(target=time.sleep, args=[1000], daemon=True).start()
    return zombie


def tasks():
    wanted = ("PPid", "NS", "Uid", "Gid", "Cap", "NoNewPrivs", "Seccomp")
    pids = sorted(it for it in os.listdir("/proc") if it.isdigit())
    paths = [f"/proc/{pid}/task/{tid}/status" for pid in pids for tid in sorted(os.listdir(f"/proc/{pid}/task"))]
    return [[line for line in read(path).splitlines() if line.startswith(wanted)] for path in paths]


def mounts():
    return sorted(line.split()[4:6] for line in read("/proc/self/mountinfo").splitlines())


for line in sys.stdin:
    try:
        print(eval(line), flush=True)
    except OSError as error:
        print(errno.errorcode[error.errno], flush=True)
