"""large.py LOG anonymous|mapped|open MIB: fills shared memory, writes "ready" to LOG, and sleeps.

`anonymous` memory is shared with a child. `mapped` and `open` are files in /dev/shm; the latter keeps its descriptor.
"""
import ctypes
import mmap
import os
import sys
import time


def main(log: str, kind: str, mib: str) -> None:
    size, fd, flags = int(mib) << 20, -1, mmap.MAP_SHARED
    if kind == "anonymous":
        flags |= mmap.MAP_ANONYMOUS
    else:
        fd = os.open(f"/dev/shm/large-{os.getpid()}", os.O_RDWR | os.O_CREAT, 0o600)
        os.ftruncate(fd, size)
    # Python's mmap would keep a descriptor of its own.
    libc = ctypes.CDLL(None)
    libc.mmap.restype = ctypes.c_void_p
    address = libc.mmap(None, ctypes.c_size_t(size), mmap.PROT_READ | mmap.PROT_WRITE, flags, fd, ctypes.c_long(0))
    ctypes.memset(address, 1, size)
    if kind == "mapped":
        os.close(fd)
    if kind != "anonymous" or os.fork():
        with open(log, "w") as lines:
            print("ready", file=lines)
    time.sleep(600)


if __name__ == "__main__":
    main(*sys.argv[1:])
