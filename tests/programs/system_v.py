"""System V calls for agent.py. Each returns its result, or the name of its error."""
import ctypes, errno, os, signal, struct, subprocess, threading, time

CREAT, EXCL, NOWAIT, UNDO, NOERROR = 0o1000, 0o2000, 0o4000, 0x1000, 0o10000
RMID, SET, STAT, GETVAL, GETALL, GETNCNT, SETVAL, SETALL = 0, 1, 2, 12, 13, 14, 16, 17
libc = ctypes.CDLL(None, use_errno=True)
signal.signal(signal.SIGUSR1, lambda *_: None)
# SA_RESTART does not apply to these calls.
signal.siginterrupt(signal.SIGUSR1, False)


def call(name):
    def make(*arguments):
        result = getattr(libc, name)(*(ctypes.c_long(a) if isinstance(a, int) else a for a in arguments))
        return errno.errorcode[ctypes.get_errno()] if result == -1 else result

    return make


semget, semctl, msgget, msgctl, shmget, shmctl = map(call, "semget semctl msgget msgctl shmget shmctl".split())


def semop(id, change, flags=0, number=0, nanoseconds=None):
    timeout = nanoseconds and struct.pack("qq", 0, nanoseconds)
    return call("semtimedop")(id, struct.pack("Hhh", number, change, flags), 1, timeout)


def send(id, text, type=1, flags=0):
    return call("msgsnd")(id, struct.pack("q", type) + text.encode(), len(text), flags)


def receive(id, type=0, flags=0, room=8192):
    buffer = ctypes.create_string_buffer(8 + room + 1)
    length = call("msgrcv")(id, buffer, room, type, flags)
    assert buffer.raw[-1] == 0
    return length if isinstance(length, str) else buffer.raw[8 : 8 + length].decode()


def fetch(form, control, *arguments):
    """Unpacks what a control call writes."""
    buffer = ctypes.create_string_buffer(200)
    return control(*arguments, buffer) or struct.unpack_from(form, buffer)


def as_user(uid, act):
    os.setegid(uid), os.seteuid(uid)
    result = act()
    os.seteuid(0), os.setegid(0)
    return result


def transcript(s, q, m):
    """Uses and removes a set of three, a queue and a segment. Root has made them with mode 0600."""
    mine = struct.pack("i5I64xQ24x", 0, 7, 7, 0, 0, 0o600, 16384)
    return [
        *(semctl(s, 0, SETALL, struct.pack("3H", 1, 2, 3)), semop(s, -2, number=2), fetch("4H", semctl, s, 0, GETALL)),
        *(semop(s, -2, NOWAIT), semop(s, -2, nanoseconds=5_000_000), semop(s, 1, nanoseconds=-1), semop(s, 32767)),
        *(semop(s, 1, number=3), semctl(s, 1, SETVAL, 9), semctl(s, 1, GETVAL), fetch("4x5I56xQ", semctl, s, 0, STAT)),
        *(semctl(s, 0, 99), semctl(s, 0, STAT, 8), semctl(s, 0, STAT, libc.labs), call("semop")(s, 8, 1)),
        *(call("semop")(s, bytes(6000), 1000), call("semop")(s, 0, 0)),
        *as_user(7, lambda: (semop(s, 1), semctl(s, 0, RMID), send(q, "x"), msgctl(q, SET, mine), shmctl(m, RMID, 0))),
        *(msgctl(q, SET, mine), as_user(7, lambda: send(q, "first", 5)), send(q, "second", 2), send(q, "", 9)),
        *(send(q, "x" * 8193), send(q, "x", 0), send(q, "x" * 8192), send(q, "x" * 8192, 1, NOWAIT)),
        *(fetch("72x3Q", msgctl, q, STAT), len(receive(q, -4)), receive(q, 2, 0, 3), receive(q, 2, NOERROR, 3)),
        *(receive(q), receive(q), receive(q, 0, NOWAIT), fetch("48xQ", shmctl, m, STAT)),
        *(semctl(s, 0, RMID), msgctl(q, RMID, 0), shmctl(m, RMID, 0), semop(s, 1), receive(q), shmctl(m, RMID, 0)),
    ]


def lock_often(s):
    """Takes and releases a lock until the file `stop` exists. An adjustment that is applied too early shows."""
    while not os.path.exists("stop"):
        began = time.monotonic()
        seen = [semop(s, -1, UNDO | NOWAIT), time.sleep(0.003), semctl(s, 0, GETVAL), semop(s, 1, UNDO)]
        assert seen == [0, None, 0, 0], seen
        time.sleep(min(2 * (time.monotonic() - began), 0.1))
    return "exact"


def count(s, q):
    """Counts in a semaphore and a queue until the file `stop` exists. A call that is lost or made twice shows."""
    number = 0
    while not os.path.exists("stop"):
        number += 1
        seen = [semop(s, 1, UNDO), send(q, str(number)), semctl(s, 0, GETVAL), receive(q, 0, NOWAIT)]
        seen += [semop(s, -1, UNDO | NOWAIT), semctl(s, 1, SETVAL, 1)]
        assert seen == [0, 0, 2, str(number), 0, 0], (number, seen)
    return "exact"


def attach(id):
    libc.shmat.restype = ctypes.c_long
    return call("shmat")(id, 0, 0) + 0


def run(command, user=0):
    return subprocess.check_output(command.split(), user=user, text=True, env={**os.environ, "LC_ALL": "C"})


def listed(option, *columns, user=0):
    """The numbers in these columns of ipcs(1), for each object."""
    rows = (line.split() for line in run(f"ipcs {option}", user).splitlines() if line.startswith("0x"))
    return sorted(tuple(int(row[column], 0) for column in columns) for row in rows)


def queue_ids():
    """The id of the queue at each index."""
    MSG_STAT, MSG_INFO, buffer = 11, 12, ctypes.create_string_buffer(200)
    return [msgctl(index, MSG_STAT, buffer) for index in range(msgctl(0, MSG_INFO, buffer) + 1)]
