"""For an agent: keeps changing some of many descriptors of a few files, and compares all of them with a model."""

import os
import random
import threading
import time
from dataclasses import dataclass

FILES, BYTES = 3, 200
# Nothing else in the agent gets these numbers.
HIGH = range(200, 300)


@dataclass
class Description:
    file: int
    offset: int = 0
    blocks: bool = True
    is_inherited: bool = False


table: dict[int, Description] = {}
inheritable: set[int] = set()
turn = threading.Lock()


def prepare() -> None:
    """Before the fork."""
    for file in range(FILES):
        with open(str(file), "wb") as new:
            new.write(bytes([file]) * BYTES)
        table[os.open(str(file), os.O_RDWR)] = Description(file, is_inherited=True)


def change() -> None:
    fd, other = random.sample(list(table), 2)
    description, what = table[fd], random.randrange(7)
    if what == 0:
        os.dup2(other, fd, fd in inheritable)
        table[fd] = table[other]
    elif what == 1:
        inheritable.symmetric_difference_update({fd})
        os.set_inheritable(fd, fd in inheritable)
    elif what == 2 or description.is_inherited:
        table[fd] = Description(random.randrange(FILES))
        new = os.open(str(table[fd].file), os.O_RDWR)
        os.dup2(new, fd, fd in inheritable)
        os.close(new)
    elif what == 3:
        description.blocks = not description.blocks
        os.set_blocking(fd, description.blocks)
    elif what == 4:
        number = random.choice([it for it in HIGH if it not in table])
        table[number] = Description(table.pop(fd).file)
        new = os.open(str(table[number].file), os.O_RDWR)
        os.dup2(new, number, number in inheritable)
        os.close(new)
        os.close(fd)
    else:
        description.offset = os.lseek(fd, random.randrange(BYTES), os.SEEK_SET)


def keep_changing() -> None:
    while True:
        with turn:
            change()
        time.sleep(0.02)


changer: threading.Thread


def start() -> None:
    global changer
    for file in list(range(FILES)) * 15:
        table[os.open(str(file), os.O_RDWR)] = Description(file)
    changer = threading.Thread(target=keep_changing, daemon=True)
    changer.start()


def wrong() -> list[int]:
    def state(fd: int) -> tuple[int, int, bool, bool]:
        return os.pread(fd, 1, 0)[0], os.lseek(fd, 0, os.SEEK_CUR), os.get_blocking(fd), os.get_inheritable(fd)

    assert changer.is_alive()
    with turn:
        strays = [fd for fd in HIGH if fd not in table and os.path.lexists(f"/proc/self/fd/{fd}")]
        return strays + [fd for fd, it in table.items() if state(fd) != (it.file, it.offset, it.blocks, fd in inheritable)]
