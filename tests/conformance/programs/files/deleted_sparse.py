# A deleted file with holes keeps them.
#
# expect: moves
import os
from state import same, turn, wrong

file = os.open("holes", os.O_RDWR | os.O_CREAT, 0o600)
os.pwrite(file, b"end", 64 << 20)
os.unlink("holes")
while turn():
    same("its contents", os.pread(file, 10, 64 << 20), b"end")
    same("its size", os.fstat(file).st_size, (64 << 20) + 3)
    if os.fstat(file).st_blocks > 1000:
        wrong(f"the holes were filled: {os.fstat(file).st_blocks} blocks")
