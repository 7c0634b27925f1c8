"""What an agent does with more memory than it may have. Each page of `pages` begins with its number and its count of writes."""
import ctypes
import mmap
import os
import random
import struct
import threading

PAGE = 4096
libc = ctypes.CDLL(None, use_errno=True)


class Pages:
    def __init__(self, mib):
        self.memory = mmap.mmap(-1, mib << 20, flags=mmap.MAP_PRIVATE)
        self.counts = [0] * (mib << 8)
        self.writes, self.wrong, self.threads = True, 0, []
        for page in range(len(self.counts)):
            self.write(page)

    def content(self, page):
        return struct.pack("qq", page, self.counts[page]) * (PAGE // 16) if self.counts[page] else bytes(PAGE)

    def check(self, page):
        self.wrong += self.memory[page * PAGE:(page + 1) * PAGE] != self.content(page)

    def write(self, page):
        self.check(page)
        self.counts[page] += 1
        self.memory[page * PAGE:(page + 1) * PAGE] = self.content(page)

    def drop(self, page, pages):
        self.memory.madvise(mmap.MADV_DONTNEED, page * PAGE, pages * PAGE)
        self.counts[page:page + pages] = [0] * pages

    def read_directly(self, page, fd):
        """The device writes to the page. The file has the content of a page that was never written."""
        os.preadv(fd, [memoryview(self.memory)[page * PAGE:(page + 1) * PAGE]], 0)
        self.counts[page] = 0

    def churn(self, half, fd):
        size = len(self.counts) // 2
        while self.writes:
            page, kind = half * size + random.randrange(size - 64), random.randrange(500)
            if kind == 0:
                self.drop(page, 8)
            elif kind < 50 and fd:
                self.read_directly(page, fd)
            else:
                for it in range(page, page + (64 if kind < 70 else 1)):
                    self.write(it)

    def start(self, fd=None):
        self.writes, self.threads = True, [threading.Thread(target=self.churn, args=(half, fd)) for half in (0, 1)]
        for thread in self.threads:
            thread.start()

    def finish(self):
        """Returns how many pages have ever had a wrong content."""
        assert all(thread.is_alive() for thread in self.threads)
        self.writes = False
        while self.threads:
            self.threads.pop().join()
        for page in range(len(self.counts)):
            self.check(page)
        return self.wrong


def start_aio():
    return libc.syscall(206, 8, ctypes.byref(ctypes.c_ulong(0)))
