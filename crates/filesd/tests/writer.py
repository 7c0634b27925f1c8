"""The writer of the tests of the record. It runs each quoted line of its input as code, in a directory with the files `a` and `b`."""

import ast
import ctypes
import fcntl
import mmap
import os
import signal  # noqa: F401 (for the lines of the input)
import struct
import sys
import threading
import time
from pathlib import Path

BLOCK = 16 << 10
PAGE = 4096
READV, WRITEV, PWRITEV, PWRITEV2, IO_SUBMIT = 19, 20, 296, 328, 209
RWF_APPEND, RWF_NOAPPEND = 0x10, 0x20

libc = ctypes.CDLL(None, use_errno=True)
libc.syscall.restype = ctypes.c_long
kept = []


def attempt(*words):
    """A system call that may fail. Other threads run meanwhile."""
    return libc.syscall(*map(ctypes.c_long, words))


def call(*words):
    result = attempt(*words)
    if result == -1:
        raise OSError(ctypes.get_errno(), f"call {words[0]}")
    return result


def address_of(memory):
    kept.append(memory)
    return ctypes.addressof(ctypes.c_char.from_buffer(memory))


def placed(content, flags=0):
    """The address of a copy that begins at a page."""
    memory = mmap.mmap(-1, max(len(content), PAGE), mmap.MAP_PRIVATE | flags, 7)
    memory[: len(content)] = content
    return address_of(memory)


def data(length=BLOCK):
    return os.urandom(length)


def vector(length=BLOCK):
    """A `struct iovec` of new data."""
    return struct.pack("QQ", placed(data(length)), length)


def sign():
    """Leaves a note on each file. The record then trusts this process, and does not compare a file only for its event."""
    for file in signed:
        os.pwrite(file, b"x", 0)


def in_child(work):
    child = os.fork()
    if child == 0:
        try:
            work()
            os._exit(0)
        finally:
            os._exit(1)
    return child


def finish(child):
    assert os.waitpid(child, 0)[1] == 0


def await_blocked(task, number):
    while not Path(f"/proc/{task}/syscall").read_text().startswith(f"{number} "):
        time.sleep(0.001)


def blocked(*words):
    """Returns a thread that sleeps in this call."""
    thread = threading.Thread(target=attempt, args=words, daemon=True)
    thread.start()
    await_blocked(thread.native_id, words[0])
    return thread


class Stall:
    """A page for which a call waits, by userfaultfd(2). So a test decides what happens during that call."""

    def __init__(self, content):
        self.content = placed(content)
        self.page = address_of(mmap.mmap(-1, PAGE, mmap.MAP_PRIVATE))
        self.faults = call(323, os.O_CLOEXEC)
        fcntl.ioctl(self.faults, 0xC018AA3F, struct.pack("3Q", 0xAA, 0, 0))  # UFFDIO_API
        fcntl.ioctl(self.faults, 0xC020AA00, struct.pack("4Q", self.page, PAGE, 1, 0))  # UFFDIO_REGISTER

    def begin(self, *words):
        self.thread = threading.Thread(target=lambda: setattr(self, "result", call(*words)), daemon=True)
        self.thread.start()
        os.read(self.faults, 32)
        return self

    def end(self):
        fcntl.ioctl(self.faults, 0xC028AA03, struct.pack("5Q", self.page, self.content, PAGE, 0, 0))  # UFFDIO_COPY
        self.thread.join()
        assert self.result > 0


def stalled(number, file, offset=0, flags=0, length=BLOCK):
    """A call of the readv family that has its file, and the lock of the offset if it uses that. It has not read the flags."""
    stall = Stall(vector(length))
    return stall.begin(number, file, stall.page, 1, offset, 0, flags)


def request(file, offset, vectors=None, flags=0):
    """A `struct iocb` that writes a block."""
    opcode, buffer, count = (8, vectors, 1) if vectors else (1, placed(data()), BLOCK)
    return struct.pack("QIIHhIQQqQII", 0, 0, flags, opcode, 0, file, buffer, count, offset, 0, 0, 0)


def submission(*addresses):
    """The call that submits these requests of Linux AIO."""
    context = ctypes.c_ulong()
    call(206, 128, ctypes.addressof(context))
    return IO_SUBMIT, context.value, len(addresses), placed(struct.pack(f"{len(addresses)}Q", *addresses))


def submit(*requests):
    """Returns when they are carried out."""
    words = submission(*map(placed, requests))
    assert call(*words) == len(requests)
    assert call(208, words[1], len(requests), len(requests), placed(bytes(32 * len(requests))), 0) == len(requests)


def submit_stalled(file, offset):
    """The request has its file, and has written nothing yet."""
    stall = Stall(vector())
    return stall.begin(*submission(placed(request(file, offset, stall.page))))


class Ring:
    """An io_uring for a few writes. With `polls`, a thread of the kernel takes them without a call."""

    def __init__(self, polls=False):
        parameters = placed(struct.pack("5I", 0, 0, 2 * polls, 0, 60_000))
        self.file = call(425, 8, parameters)
        words = struct.unpack("30I", ctypes.string_at(parameters, 120))
        self.tail, self.array, self.completed = words[11], words[16], words[21]
        self.queues = mmap.mmap(self.file, PAGE)
        self.entries = mmap.mmap(self.file, 8 * 64, offset=0x10000000)

    def write(self, file, offset, enters=True):
        count = struct.unpack_from("I", self.queues, self.tail)[0]
        struct.pack_into("BBHiQQI", self.entries, 64 * count, 23, 0, 0, file, offset, placed(data()), BLOCK)
        struct.pack_into("I", self.queues, self.array + 4 * count, count)
        count += 1
        ctypes.c_uint.from_buffer(self.queues, self.tail).value = count
        if enters:
            call(426, self.file, 1, 1, 3, 0, 0)
        while struct.unpack_from("I", self.queues, self.completed)[0] < count:
            time.sleep(0.001)


def call32(number, *arguments):
    """A call of i386, whose addresses come from `low`."""
    loads = zip(b"\xb8\xbb\xb9\xba\xbe\xbf", (number, *arguments))
    code = b"\x53" + b"".join(struct.pack("<BI", *load) for load in loads) + b"\xcd\x80\x5b\xc3"
    result = ctypes.CFUNCTYPE(ctypes.c_int)(placed(code))()
    assert result >= 0, result


def low(content):
    return placed(content, 0x40)  # MAP_32BIT


a, b = (os.open(name, os.O_RDWR) for name in "ab")
signed = [os.open(name, os.O_RDWR) for name in "ab"]
for line in sys.stdin:
    exec(ast.literal_eval(line))  # noqa: S102
    print("done", flush=True)
