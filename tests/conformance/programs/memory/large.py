# 64 MiB of memory that is written all the time.
#
# expect: moves
from state import same, turn

pages = 16384
memory = bytearray(pages * 4096)
written = [0] * pages
while number := turn():
    for page in range(number * 37 % 16, pages, 16):
        same("a page", memory[page * 4096], written[page])
        memory[page * 4096] = written[page] = number % 256
