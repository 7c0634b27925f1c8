"""Kinds of work on a mapped file in the working directory, for an agent. `total` must be the number of all steps."""

import ctypes
import mmap
import os
import sqlite3
import threading

PAGES = 16


class Words:
    """Each process counts in words of its own, on the same pages, and without a lock."""

    def __init__(self, index):
        self.fd, self.index = os.open("words", os.O_RDWR | os.O_CREAT), index
        os.ftruncate(self.fd, PAGES * 4096)
        self.words = memoryview(mmap.mmap(self.fd, 0)).cast("Q")

    def step(self):
        for page in range(PAGES):
            self.words[page * 7 % PAGES * 512 + self.index] += 1

    def total(self):
        (each,) = {sum(memoryview(os.pread(self.fd, 4096, 4096 * page)).cast("Q")) for page in range(PAGES)}
        return each


class Sqlite:
    """A second connection comes and goes beside the first."""

    def __init__(self, _):
        self.base = self.connect()
        self.base.executescript("pragma journal_mode=wal; create table if not exists steps (n primary key, filler)")

    def connect(self):
        return sqlite3.connect("base", timeout=50, isolation_level=None, check_same_thread=False)

    def step(self):
        self.base.execute("insert into steps select count(*), randomblob(500) from steps")
        second = self.connect()
        ((count, last),) = second.execute("select count(*), max(n) from steps")
        second.close()
        assert count == last + 1

    def total(self):
        assert self.base.execute("pragma integrity_check").fetchall() == [("ok",)]
        return self.base.execute("select count(*) from steps").fetchone()[0]


class Lmdb:
    """LMDB has a mutex in one file. It writes the other by pwrite(2), and reads it through a mapping."""

    def __init__(self, _, readonly=False):
        import lmdb

        self.base = lmdb.open(".", map_size=1 << 30, readonly=readonly)

    def step(self):
        with self.base.begin(write=True) as change:
            assert change.put(b"%09d" % change.stat()["entries"], bytes(300), overwrite=False)

    def total(self):
        with self.base.begin() as view:
            return sum(int(key) == at for at, (key, _) in enumerate(view.cursor()))


class Mutex:
    """A robust mutex. The first process makes it."""

    def __init__(self, index):
        self.libc, kind = ctypes.CDLL(None), ctypes.byref(ctypes.c_long())
        self.at = ctypes.byref(ctypes.c_char.from_buffer(Words(index).words))
        if index == 0:
            self.libc.pthread_mutexattr_setpshared(kind, 1)
            self.libc.pthread_mutexattr_setrobust(kind, 1)
            self.libc.pthread_mutex_init(self.at, kind)

    def lock(self):
        return self.libc.pthread_mutex_timedlock(self.at, (ctypes.c_long * 2)(1 << 32, 0))

    def unlock(self):
        return self.libc.pthread_mutex_unlock(self.at)


class Worker(threading.Thread):
    """Makes steps until it is stopped."""

    def __init__(self, work, pause):
        super().__init__()
        self.work, self.pause, self.steps, self.error, self.ends = work, pause, 0, None, threading.Event()
        self.start()

    def run(self):
        try:
            while not self.ends.wait(self.pause):
                self.work.step()
                self.steps += 1
        except Exception as error:  # noqa: BLE001 - the test fails with it
            self.error = error

    def advance(self, steps):
        goal = self.steps + steps
        while self.steps < goal and self.is_alive():
            self.join(0.01)
        return self.error

    def stop(self):
        self.ends.set()
        self.join()
        return self.error or self.steps
