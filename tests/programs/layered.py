"""Gives confined.py one of each thing that a program can have of the files in its container."""
import _socket
import ctypes
import os
import select
import threading
import time

PAGES, IN_CREATE, F_WRLCK, F_SETLK = 4096, 0x100, 1, 6
c = ctypes.CDLL(None, use_errno=True)
c.mmap.restype = ctypes.c_void_p


def lock(fd):
    return c.fcntl(fd, F_SETLK, (ctypes.c_long * 4)(F_WRLCK)) == 0


def store():
    """Each page gets one store. No event tells of it, because the page is dirty and the file is closed."""
    global stored
    while stored < PAGES:
        ctypes.memset(mapped + stored * 4096, 2, 1)
        stored += 1
        time.sleep(0.002)


def numbers():
    files = [os.stat(it) for it in ("/", ".", "/bin/sh", "/etc/passwd", "/etc/group", "locked", of_image, changed, listed)]
    return [(it.st_dev, it.st_ino) for it in files] + [os.stat("/etc/passwd").st_ctime_ns]


def faults():
    count, name = stored, f"new-{time.time_ns()}"
    with open("mapped", "rb") as file:
        firsts = file.read()[: count * 4096 : 4096]
    os.write(pipe, b"through")
    caller = _socket.socket(_socket.AF_UNIX)
    os.mkdir("watched/" + name)
    if not (child := os.fork()):
        os._exit(lock(os.open("locked", os.O_RDWR)))
    checks = {
        "stores": firsts == b"\2" * count,
        "image": os.pread(of_image, 4, 0) == b"root",
        "changed": os.write(changed, name.encode()) and os.pread(os.open("/etc/group", os.O_RDONLY), 1 << 16, 0).endswith(name.encode()),
        "deleted": os.pread(deleted, 9, 0) == b"deleted",
        "lock": os.waitpid(child, 0)[1] == 0,
        "pipe": os.read(os.open("pipe", os.O_RDONLY), 9) == b"through",
        "socket": caller.connect_ex("/run/socket") == 0 and not os.close(listener._accept()[0]),
        "watch": select.select([watch], [], [], 9)[0] and name.encode() in os.read(watch, 999),
        "listing": c.syscall(217, listed, ctypes.create_string_buffer(999), 999) == 0,
    }
    return [what for what, holds in checks.items() if not holds]


of_image, changed = os.open("/etc/passwd", os.O_RDONLY), os.open("/etc/group", os.O_WRONLY | os.O_APPEND)
deleted, locked, fd = (os.open(it, os.O_RDWR | os.O_CREAT) for it in ("deleted", "locked", "mapped"))
os.write(deleted, b"deleted")
os.unlink("deleted")
assert lock(locked)
os.ftruncate(fd, PAGES * 4096)
mapped, stored = c.mmap(None, PAGES * 4096, 3, 1, fd, 0), 0
os.close(fd)
ctypes.memset(mapped, 1, PAGES * 4096)
os.mkfifo("pipe")
pipe = os.open("pipe", os.O_RDWR)
listener = _socket.socket(_socket.AF_UNIX)
listener.bind("/run/socket")
listener.listen()
os.mkdir("watched")
watch = c.inotify_init()
c.inotify_add_watch(watch, b"watched", IN_CREATE)
listed = os.open("/etc", os.O_RDONLY)
while c.syscall(217, listed, ctypes.create_string_buffer(999), 999):
    pass
threading.Thread(target=store, daemon=True).start()
