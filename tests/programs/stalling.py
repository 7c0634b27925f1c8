"""A FUSE server that can fall silent, and ways to stall on it. Each name in its directory is a file of one page."""

import ctypes
import errno
import mmap
import os
import struct
import threading

LOOKUP, FORGET, GETATTR, OPEN, READ, FLUSH, INIT, INTERRUPT, BATCH_FORGET = 1, 2, 3, 14, 15, 25, 26, 36, 42
libc = ctypes.CDLL(None)
libc.mmap.restype = ctypes.c_void_p
silent = threading.Event()
# The requests that got no answer. A read never gets one.
unanswered: list[int] = []


def attributes(node: int) -> bytes:
    mode = 0o40777 if node == 1 else 0o100666
    return struct.pack("6Q10I", node, mmap.PAGESIZE, 0, 0, 0, 0, 0, 0, 0, mode, 1, 0, 0, 0, 0, 0)


def serve(device: int) -> None:
    while True:
        request = os.read(device, 1 << 20)
        _, opcode, unique, node = struct.unpack_from("IIQQ", request)
        if opcode in (FORGET, BATCH_FORGET, INTERRUPT):
            continue
        if silent.is_set() or opcode == READ:
            unanswered.append(opcode)
            continue
        named = sum(request[40:])
        answers = {
            INIT: struct.pack("6I40x", 7, 31, 0, 0, 0, mmap.PAGESIZE),
            LOOKUP: struct.pack("Q32x", named) + attributes(named),
            GETATTR: bytes(16) + attributes(node),
            OPEN: bytes(16),
            FLUSH: b"",
        }
        body, error = answers.get(opcode, b""), 0 if opcode in answers else -errno.ENOSYS
        os.write(device, struct.pack("IiQ", 16 + len(body), error, unique) + body)


def mount(directory: str) -> None:
    os.mkdir(directory)
    device = os.open("/dev/fuse", os.O_RDWR)
    options = f"fd={device},rootmode=40000,user_id=0,group_id=0,allow_other"
    assert libc.mount(b"mock", directory.encode(), b"fuse", 0, options.encode()) == 0
    threading.Thread(target=serve, args=[device], daemon=True).start()


def missing_page(path: str) -> int:
    with open(path, "rb") as file:
        return int(libc.mmap(None, mmap.PAGESIZE, mmap.PROT_READ, mmap.MAP_PRIVATE, file.fileno(), ctypes.c_long(0)))


def hold_pipe(path: str, pipe: int) -> None:
    """write(2) has the lock of the pipe while it waits for the page."""
    libc.write(pipe, ctypes.c_void_p(missing_page(path)), 1)
