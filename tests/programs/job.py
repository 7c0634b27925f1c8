#!/usr/bin/env python3
"""job.py STOP: counts in its memory and in files of the working directory, until the file STOP exists.

It fails as soon as they disagree. So it ends with 0 only if each restore has brought all of them back to one instant.
"""
import hashlib
import mmap
import os
import random
import sys
import time
from pathlib import Path

PAGE = 4096
PAGES = 4096

os.mkdir("parts")
memory = bytearray(random.Random(1).randbytes(PAGES * PAGE))
journal = os.open("journal", os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_APPEND)
table_file = os.open("table", os.O_RDWR | os.O_CREAT)
os.ftruncate(table_file, PAGE)
table = mmap.mmap(table_file, PAGE)
Path("parts/0").write_text("0")
identity = os.getpid(), os.stat("journal").st_ino
digest = hashlib.sha256(memory[PAGE:]).digest()

step = 0
while not os.path.exists(sys.argv[1]):
    assert (os.getpid(), os.stat("journal").st_ino) == identity
    assert os.fstat(journal).st_size == int.from_bytes(table[:8]) == step
    assert Path("table").read_bytes()[:8] == table[:8] == step.to_bytes(8)
    assert os.listdir("parts") == [str(step)]
    assert Path(f"parts/{step}").read_text() == str(step)
    step += 1
    os.write(journal, b"x")
    table[:8] = memory[:8] = step.to_bytes(8)
    os.rename(f"parts/{step - 1}", f"parts/{step}")
    Path(f"parts/{step}").write_text(str(step))
    print(step, flush=True)
    time.sleep(0.02)
assert hashlib.sha256(memory[PAGE:]).digest() == digest
