"""Memory that an agent keeps protected between its uses. Each page begins with its number and its version."""
import ctypes
import mmap
import os
import struct
import tempfile
import threading
import time

PAGE = 4096
NONE, READ, WRITE = 0, mmap.PROT_READ, mmap.PROT_WRITE
HEAD = struct.Struct("qq")
protect = ctypes.CDLL(None).mprotect
protect.argtypes = [ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int]


class Area:
    def __init__(self, mib: int, protection: int, is_file: bool = False, is_random: bool = False) -> None:
        self.size = mib << 20
        self.protection = protection
        self.version = 0
        if is_file:
            with tempfile.NamedTemporaryFile(dir=".", delete=False) as file:
                file.truncate(self.size)
                self.memory = mmap.mmap(file.fileno(), self.size, flags=mmap.MAP_PRIVATE)
        else:
            self.memory = mmap.mmap(-1, self.size, flags=mmap.MAP_PRIVATE)
        if is_random:
            # A slow link would compress other content.
            self.memory.write(os.urandom(self.size))
        self.address = ctypes.addressof(ctypes.c_char.from_buffer(self.memory))
        self.write()

    def write(self) -> None:
        self.version += 1
        for offset in range(0, self.size, PAGE):
            HEAD.pack_into(self.memory, offset, offset, self.version)
        assert protect(self.address, self.size, self.protection) == 0

    def renew(self) -> int:
        """Returns how many pages were wrong."""
        assert protect(self.address, self.size, READ | WRITE) == 0
        wrong = sum(HEAD.unpack_from(self.memory, offset) != (offset, self.version) for offset in range(0, self.size, PAGE))
        self.write()
        return wrong


class Renewer:
    """Keeps changing areas, which are protected most of the time."""

    def __init__(self, areas: list[Area]) -> None:
        self.areas = areas
        self.wrong = 0
        self.has_renewed = threading.Event()
        threading.Thread(target=self.run, daemon=True).start()

    def run(self) -> None:
        while True:
            self.wrong += sum(area.renew() for area in self.areas)
            self.has_renewed.set()
            time.sleep(0.005)

    def wrong_after_a_round(self) -> int:
        # The first round may have begun before this call.
        for _ in range(2):
            self.has_renewed.clear()
            self.has_renewed.wait()
        return self.wrong
