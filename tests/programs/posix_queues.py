"""Calls on POSIX message queues for agent.py. Each returns its result, or the name of its error."""
import ctypes, fcntl, os, select, signal, struct, time
from os import O_CREAT, O_EXCL, O_NONBLOCK, O_RDONLY, O_RDWR, O_WRONLY
from system_v import as_user, call, fetch

unlink = call("mq_unlink")
# SIGUSR1 has SA_RESTART, and this one has not.
signal.signal(signal.SIGUSR2, lambda *_: None)


def mq_open(name, flags=O_RDWR, mode=0o644):
    return call("mq_open")(name, flags, mode, struct.pack("4q32x", 0, 3, 16, 0))


def after(seconds):
    return struct.pack("qq", *divmod(time.time_ns() + int(seconds * 1e9), 10**9))


def put(fd, text, priority=0, deadline=None):
    return call("mq_timedsend")(fd, text.encode(), len(text), priority, deadline)


def get(fd, deadline=None, room=16):
    text, priority = ctypes.create_string_buffer(room + 1), ctypes.c_uint()
    length = call("mq_timedreceive")(fd, text, room, ctypes.byref(priority), deadline)
    return length if isinstance(length, str) else (text.raw[:length].decode(), priority.value)


def attributes(fd, flags=None):
    return fetch("9q", call("mq_setattr"), fd, None if flags is None else struct.pack("q56x", flags))


def ready(fd):
    readable, writable, _ = select.select([fd], [fd], [], 0)
    return "r" * len(readable) + "w" * len(writable)


def notify(fd):
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGRTMIN])
    return call("mq_notify")(fd, struct.pack("qii48x", 0, signal.SIGRTMIN, 0))


def times_out(act):
    began = time.time()
    return act(after(0.05)), time.time() - began >= 0.05


def exercise(name):
    """Uses and removes an empty queue. Root has made it with mode 0644."""
    both, reader, writer = (mq_open(name, flags) for flags in (O_RDWR | O_CREAT, O_RDONLY | O_NONBLOCK, O_WRONLY))
    copy = os.dup(writer)
    return [
        *(put(writer, "low", 1), ready(reader), put(copy, "high", 9), put(both, "", 1), ready(both), get(reader)),
        *(put(both, "x" * 16), times_out(lambda deadline: put(writer, "x", 0, deadline)), attributes(reader)),
        *(attributes(copy, O_NONBLOCK), put(writer, "x"), attributes(writer, 1), attributes(writer), attributes(both)),
        *(call("mq_setattr")(writer, bytes(64), 0), os.get_blocking(copy), fcntl.fcntl(both, fcntl.F_GETFD)),
        *(get(both, after(-1)), get(both, room=99), call("mq_receive")(both, 8, 16, 0), ready(both), get(reader)),
        *(times_out(lambda deadline: get(both, deadline)), get(both, struct.pack("qq", 0, -1)), get(both, 8)),
        *(put(reader, "x"), get(writer), put(both, "x" * 17), get(both, room=15), put(both, "x", 32768)),
        *(call("mq_send")(both, 8, 1, 0), call("mq_notify")(both, 0), put(0, "x"), put(999, "x")),
        *(mq_open(name, O_CREAT | O_EXCL), mq_open(name, 3), mq_open(b"/a/b"), mq_open(b"/" + b"x" * 256)),
        *as_user(7, lambda: (mq_open(name), unlink(name), get(mq_open(name, O_NONBLOCK)), put(both, "open"))),
        *(unlink(name), unlink(name), mq_open(name), get(reader)),
    ]


def fits_another():
    """Whether the node has fewer than two queues, with or without names."""
    with open("/proc/sys/fs/mqueue/queues_max", "w") as limit:
        limit.write("2")
    return as_user(7, lambda: mq_open(b"/another", O_CREAT)) != "ENOSPC"


def echo(fd):
    """Sends and receives until the file `stop` exists. A call that is lost or made twice shows, as does a stale poll."""
    number = 0
    while not os.path.exists("stop"):
        number += 1
        seen = [put(fd, str(number)), ready(fd), get(fd, after(0)), ready(fd)]
        assert seen == [0, "rw", (str(number), 0), "w"], (number, seen)
        os.close(os.open("round", O_CREAT))
    return "exact"


def collect(fd, count):
    """Receives so many numbers by edge-triggered epoll. Returns whether they came in order."""
    os.set_blocking(fd, False)
    numbers = []
    with select.epoll() as edges:
        edges.register(fd, select.EPOLLIN | select.EPOLLET)
        while len(numbers) < count and edges.poll():
            numbers += (int(text) for text, _ in iter(lambda: get(fd), "EAGAIN"))
    return numbers == list(range(count))
