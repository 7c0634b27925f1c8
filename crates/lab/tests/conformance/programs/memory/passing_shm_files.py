# Deleted files of /dev/shm that are mapped for a millisecond each, as the batches of a data loader are.
#
# expect: moves
import mmap
import os
import threading
import time
from state import same, turn

# They make the look at the address space outlast each file.
others = [mmap.mmap(-1, 4096, mmap.MAP_PRIVATE, prot=1 + index % 2 * 2) for index in range(500)]


def batch(number: int) -> mmap.mmap:
    fd = os.open("/dev/shm", os.O_TMPFILE | os.O_RDWR)
    os.write(fd, b"%d" % number)
    pages = mmap.mmap(fd, 0)
    os.close(fd)
    return pages


def load() -> None:
    number, pages = 0, batch(0)
    while int(pages[:]) == number:
        number, pages = number + 1, batch(number + 1)
        time.sleep(0.001)


loader = threading.Thread(target=load, daemon=True)
loader.start()
while turn():
    same("whether all batches were right", loader.is_alive(), True)
