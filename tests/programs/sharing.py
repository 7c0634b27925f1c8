"""What an agent needs to use shared memory as a C program does. Python's own mmap keeps a descriptor open."""
import ctypes, os, threading, time
from ctypes import c_long, c_void_p

libc = ctypes.CDLL(None, use_errno=True)
libc.mmap.restype = libc.shmat.restype = libc.sem_open.restype = c_long


def checked(result):
    if result == -1:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return result


def view(address, size):
    return memoryview((ctypes.c_char * size).from_address(checked(address))).cast("B")


def at(memory, offset=0):
    return c_void_p(ctypes.addressof(ctypes.c_char.from_buffer(memory)) + offset)


def mapped(fd, size=0, protection=3, flags=1):
    """Maps a file, which gets this size, and closes it."""
    if size:
        os.ftruncate(fd, size)
    size = os.fstat(fd).st_size
    address = libc.mmap(None, c_long(size), protection, flags, fd, c_long(0))
    os.close(fd)
    return view(address, size)


def shm_open(name, flags=os.O_RDWR, mode=0o600):
    return checked(libc.shm_open(name.encode(), flags, mode))


def shm_create(name, size, mode=0o600):
    return mapped(shm_open(name, os.O_RDWR | os.O_CREAT | os.O_EXCL, mode), size)


def shmget(size):
    return checked(libc.shmget(0, c_long(size), 0o1600))


def shmat(segment, size, flags=0):
    return view(libc.shmat(segment, None, flags), size)


def attachments():
    """How often the kernel counts each System V segment as attached."""
    return [int(line.split()[6]) for line in open("/proc/sysvipc/local/shm").readlines()[1:]]


def in_thread(work):
    results = []
    thread = threading.Thread(target=lambda: results.append(work()))
    thread.start()
    thread.join()
    return results[0]


def robust_mutex(place, inherits=False):
    attributes = ctypes.create_string_buffer(8)
    libc.pthread_mutexattr_init(attributes)
    libc.pthread_mutexattr_setpshared(attributes, 1)
    libc.pthread_mutexattr_setrobust(attributes, 1)
    libc.pthread_mutexattr_setprotocol(attributes, inherits)
    return libc.pthread_mutex_init(place, attributes)


def futex(place, operation, value, seconds=0):
    timeout = (c_long * 2)(seconds, 0) if seconds else None
    return libc.syscall(202, place, operation, value, timeout, None, 0)


def sleeps(pid):
    """Whether a process of this node sleeps in futex(2)."""
    return "futex" in open(f"/proc/{pid}/wchan").read()


def timed_lock(mutex, clock):
    """Waits 100 ms for a mutex that is held. The call must not end early."""
    deadline = time.clock_gettime_ns(clock) + 10**8
    result = libc.pthread_mutex_clocklock(mutex, clock, (c_long * 2)(*divmod(deadline, 10**9)))
    assert time.clock_gettime_ns(clock) >= deadline
    return result


def is_in_lock_pi(pid):
    """Whether a thread of a process of this node sleeps in FUTEX_LOCK_PI."""
    try:
        calls = [open(f"/proc/{pid}/task/{tid}/syscall").read().split() for tid in os.listdir(f"/proc/{pid}/task")]
    except (FileNotFoundError, ProcessLookupError):
        return False
    return any(call[:3:2] == ["202", "0x6"] for call in calls)


def inherits(mutex):
    """Whether a thread that waits for this held mutex lends its priority to the holder."""
    thread = threading.Thread(target=timed_lock, args=(mutex, time.CLOCK_REALTIME))
    thread.start()
    found = False
    while thread.is_alive():
        found |= is_in_lock_pi(os.getpid())
        thread.join(0.01)
    return found
