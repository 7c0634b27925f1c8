# A file read and written past the page cache (O_DIRECT).
#
# expect: moves
import mmap, os
from state import same, turn

file = os.open("blocks", os.O_RDWR | os.O_CREAT | os.O_DIRECT, 0o600)
block = mmap.mmap(-1, 4096)
number = 0
while turn():
    number += 1
    block[:] = number.to_bytes(4, "little") * 1024
    os.pwrite(file, block, 4096 * (number % 8))
    block[:] = bytes(4096)
    os.preadv(file, [block], 4096 * (number % 8))
    same("the block", block[:4], number.to_bytes(4, "little"))
